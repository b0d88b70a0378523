#pragma once

#include <string>

namespace teson::apps {

/// Checks that this host has at least so many GPUs, and that each computes a matmul correctly and
/// has its bandwidth. Prints the verdict for hosts::admit_gpus, or else why there is none, and
/// returns the exit status.
int run_admission(const std::string& gpus);

/// Makes an NCCL communicator of one rank, so that NCCL chooses its network. Returns the exit
/// status; standard error says what is wrong.
int run_open_nccl();

}  // namespace teson::apps

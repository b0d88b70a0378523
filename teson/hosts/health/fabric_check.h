#pragma once

#include <string>
#include <vector>

#include "teson/net/address.h"

namespace teson::hosts {

/// The workers' NCCL variables as NAME=VALUE, for a job whose hosts join at `controller`.
std::vector<std::string> nccl_settings(const net::Address& controller,
                                       const std::string& interface);

/// Which network this host's GPUs would use to reach other hosts under these settings, and what
/// would slow it down or break it, a sentence each. NCCL is asked in a process of its own, which
/// takes seconds.
std::vector<std::string> describe_fabric(const std::vector<std::string>& settings);

}  // namespace teson::hosts

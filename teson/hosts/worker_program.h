#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/net/address.h"

namespace teson::hosts {

/// How the workers of a run are started.
struct WorkerProgram {
  std::filesystem::path program;
  std::vector<std::string> arguments;
  std::map<std::string, std::string> environment;  ///< added to the inherited one
};

/// The interpreter of a Python model.
Result<std::filesystem::path> model_python(const job::Config& config);

/// `teson-worker`; or the program that model.module names; or, for a model in Python, the
/// configuration's Python with the package `teson`: that of the same build, if it lies beside
/// program_folder(). `invalid` if there is no such program.
Result<WorkerProgram> worker_program(const job::Config& config, bool is_profiled = false);

/// The same for agents in a container, whose paths this process cannot know: `teson worker` finds
/// the program there, and becomes it.
WorkerProgram contained_worker_program(const job::Config& config, bool is_profiled = false);

/// What workers on GPUs also get: the user's NCCL_*, RCCL_*, HSA_* and FI_*, and the limits that
/// keep NCCL, which has neither authentication nor TLS, off networks where it is not wanted.
/// `controller`: the address that other hosts join at; null for a job on this host alone.
std::map<std::string, std::string> nccl_environment(const net::Address* controller,
                                                    const std::string& interface = "");

}  // namespace teson::hosts

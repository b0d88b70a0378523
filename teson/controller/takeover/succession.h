#pragma once

#include <filesystem>
#include <string>

#include "teson/base/error.h"
#include "teson/controller/control/session_options.h"

// How an agent that has claimed a lease becomes the run's controller. It resumes as any session
// does: no worker is adopted, and no state of the lost controller is needed.
namespace teson::controller {

/// In a successor's environment: the lease that its agent has claimed.
inline constexpr const char* lease_variable = "TESON_LEASE";

/// The text of a lease: a shell command that goes on with this session, and listens at "$1".
std::string successor_command(const job::Config& config, const SessionOptions& options, int nodes);

/// Where this host would listen in that controller's place. Ask while it lives, since its name may
/// go with it.
Result<std::string> successor_address(const std::string& controller);

/// Replaces this process by that command.
Result<void> become_controller(const job::RunPaths& paths, const std::filesystem::path& lease,
                               const std::string& address);

/// Leaves the lost controller and its workers nothing to write to, in case they are only frozen.
/// The files that they have open or locked are replaced by copies, and their unfinished checkpoints
/// are taken away.
Result<void> fence_predecessor(const job::Config& config);

}  // namespace teson::controller

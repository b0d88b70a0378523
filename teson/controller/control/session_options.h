#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/controller/control/supervisor.h"
#include "teson/controller/storage/rewind.h"
#include "teson/controller/telemetry/profile_collector.h"
#include "teson/controller/telemetry/run_monitor.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/launcher.h"
#include "teson/job/config.h"

namespace teson::controller {

/// --accept-changes sets this variable, which so reaches the workers and any successor.
inline constexpr const char* accept_changes_variable = "TESON_ACCEPT_CHANGES";

struct SessionOptions {
  std::vector<std::string> faults;  ///< as after --inject
  bool start_anew = false;          ///< move what an earlier run left aside, and begin from nothing
  hosts::HostsWanted hosts;
  /// The cluster of --on, which shares no folder with this machine. Null without that option.
  std::shared_ptr<const hosts::Launcher> on;
  bool dry_run = false;         ///< only print what would be submitted or started
  bool keeps_replicas = false;  ///< the command line has set cluster.replicas
  /// From the call on; then the run ends at the next step boundary, with a checkpoint.
  std::optional<Duration> time;
  std::optional<Rewind> rewind;
  std::string start_from;  ///< as for find_checkpoint; empty unless the run is a branch
  std::optional<ProfileWanted> profile;
  MonitorOptions monitor;
  OpenSupervisor open_supervisor{};  ///< as in ControllerOptions
};

/// The options of this command that `teson train` needs to run the same session elsewhere.
std::vector<std::string> words_for_job(const SessionOptions& options, const job::Config& config);

}  // namespace teson::controller

#pragma once

#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/cluster/launchers/kubernetes_objects.h"
#include "teson/cluster/monitor/run_monitor.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/rewind.h"
#include "teson/cluster/telemetry/profile_collector.h"
#include "teson/job/config.h"

namespace teson::cluster {

struct SessionOptions {
  std::vector<std::string> faults;  ///< as after --inject
  bool start_anew = false;          ///< move what an earlier run left aside, and begin from nothing
  HostsWanted hosts;
  /// On Kubernetes, with so many nodes and spares as `hosts` has.
  std::optional<PodsWanted> pods;
  bool dry_run = false;         ///< only print what would be submitted or started
  bool keeps_replicas = false;  ///< the command line has set cluster.replicas
  /// From the call on; then the run ends at the next step boundary, with a checkpoint.
  std::optional<Duration> time;
  std::optional<Rewind> rewind;
  std::optional<ProfileWanted> profile;
  MonitorOptions monitor;
};

/// One session of a run on this machine or others, as `teson train` is one: prepares the corpus,
/// goes on from the newest checkpoint or begins, and trains until the run ends or a signal ends the
/// session. People hear on standard error how it goes, and on standard output what came of it.
/// Signals of a run (job/run_signals.h) are taken meanwhile: call it before any thread is started.
/// `done`, also when `time` is over, or `interrupted`; an error, of kind `invalid` where it is the
/// user's mistake.
Result<ExitStatus> run_session(const job::Config& config, const SessionOptions& given);

}  // namespace teson::cluster

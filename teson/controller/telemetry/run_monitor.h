#pragma once

#include <list>
#include <map>
#include <string>
#include <vector>

#include "teson/actor/log_relay.h"
#include "teson/controller/telemetry/alerts.h"
#include "teson/controller/telemetry/background_command.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

struct MonitorOptions {
  std::string on_event;    ///< a shell command
  std::string prometheus;  ///< a file
};

/// Tells the outside world how a session goes: runs the user's command for alerts, and keeps the
/// report and the Prometheus file current. Child processes do all that, and only `close` waits for
/// them. One thread, the controller's.
class RunMonitor {
 public:
  RunMonitor(const job::Config& config, MonitorOptions options);

  Alerts& alerts() { return alerts_; }
  /// To be called often. Returns new warnings.
  std::vector<std::string> tick();
  /// Training has ended, and the session writes the last report itself.
  void finished(std::string status, std::string reason);
  /// Sends what is left and the end, and waits for that a few seconds.
  void close(const Result<void>& outcome);

 private:
  struct Refresh {
    BackgroundCommand command{};
    Instant began{}, due{};
  };

  void send(const Alert& alert);
  void poll_commands();
  void refresh(Refresh& file, const std::string& option, const std::string& path);
  void note(const std::string& what, const Result<void>& result);
  std::filesystem::path log() const { return paths_.logs() / "monitor.log"; }

  const std::string name_;
  const job::RunPaths paths_;
  const MonitorOptions options_;
  actor::LogRelay relay_;
  Alerts alerts_;
  std::list<BackgroundCommand> commands_;  ///< about one for each kind of alert at most
  Refresh report_, prometheus_;
  std::string status_ = "running", reason_;
  std::map<std::string, std::string> problems_;  ///< the last of each task, which is told once
  std::vector<std::string> warnings_;
};

}  // namespace teson::controller

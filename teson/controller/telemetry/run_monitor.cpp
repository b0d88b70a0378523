#include "teson/controller/telemetry/run_monitor.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/json.h"
#include "teson/base/thread.h"
#include "teson/console/output.h"
#include "teson/controller/timeouts.h"
#include "teson/hosts/programs.h"

namespace teson::controller {
namespace {

constexpr Duration refresh_interval = std::chrono::seconds(30);
// The report reads all steps, so that of a long run is written less often.
constexpr int refresh_pause_ratio = 20;
// Schedulers are asked for 20 s more than the last checkpoint takes.
constexpr Duration close_wait = std::chrono::seconds(10);

}  // namespace

RunMonitor::RunMonitor(const job::Config& config, MonitorOptions options)
    : name_(config.run.name),
      paths_{std::filesystem::absolute(job::run_dir(config))},
      options_(std::move(options)),
      alerts_(Timeouts(config).quorum.long_wait()),
      report_{.due = now() + refresh_interval} {}

std::vector<std::string> RunMonitor::tick() {
  poll_commands();
  for (const Alert& alert : alerts_.take_due())
    send(alert);
  refresh(report_, "--output", paths_.report());
  refresh(prometheus_, "--prometheus", options_.prometheus);
  return std::exchange(warnings_, {});
}

void RunMonitor::finished(std::string status, std::string reason) {
  status_ = std::move(status);
  reason_ = std::move(reason);
  report_.command.kill();
  prometheus_.command.kill();
  prometheus_.due = now();
  refresh(prometheus_, "--prometheus", options_.prometheus);
}

void RunMonitor::close(const Result<void>& outcome) {
  if (!outcome) {
    status_ = outcome.error().kind == ErrorKind::aborted ? "stopped" : "failed";
    reason_ = outcome.error().message;
  }
  for (const Alert& alert : alerts_.take_due(/*is_last=*/true))
    send(alert);
  // Otherwise there was nothing left to do.
  if (status_ != "running") send({"end", reason_.empty() ? status_ : status_ + ": " + reason_});
  const Instant limit = now() + close_wait;
  while ((!commands_.empty() || prometheus_.command.is_running()) && now() < limit) {
    sleep_for(std::chrono::milliseconds(10));
    poll_commands();
    note(fmt::format("writing '{}'", options_.prometheus), prometheus_.command.poll());
  }
  if (!commands_.empty()) note("--on-event", fail(ErrorKind::timed_out, "the command hangs"));
  for (const std::string& warning : warnings_)
    console::tell_message(warning);
}

void RunMonitor::send(const Alert& alert) {
  if (options_.on_event.empty()) return;
  nlohmann::ordered_json event = {{"event", alert.event},   {"message", alert.message},
                                  {"count", alert.count},   {"hosts", alert.hosts},
                                  {"run", name_},           {"folder", paths_.dir.string()},
                                  {"step", alerts_.step()}, {"time", job::iso_time(wall_ns())}};
  if (alert.event == "end") event["status"] = status_;
  note("--on-event",
       commands_.emplace_back().start({"/bin/sh", "-c", options_.on_event}, dump_json(event) + "\n",
                                      relay_.spool_for(log()), now() + Alerts::interval));
}

void RunMonitor::poll_commands() {
  for (BackgroundCommand& command : commands_)
    note("--on-event", command.poll());
  commands_.remove_if([](const BackgroundCommand& command) { return !command.is_running(); });
}

void RunMonitor::refresh(Refresh& file, const std::string& option, const std::string& path) {
  Result<void> result;
  if (file.command.is_running()) {
    result = file.command.poll();
    file.due = file.began + std::max(refresh_interval, refresh_pause_ratio * (now() - file.began));
  } else if (now() >= file.due && !path.empty()) {
    file.began = now();
    file.due = now() + refresh_interval;
    result =
        file.command.start({hosts::program_folder() / "teson", "report", paths_.dir, option, path},
                           "", relay_.spool_for(log()));
  }
  if (!result) note(fmt::format("writing '{}'", path), result);
}

void RunMonitor::note(const std::string& what, const Result<void>& result) {
  if (result) return;
  relay_.flush();
  const std::string& problem = result.error().message;
  if (std::exchange(problems_[what], problem) != problem)
    warnings_.push_back(fmt::format("{}: {}; see '{}'", what, problem, log().string()));
}

}  // namespace teson::controller

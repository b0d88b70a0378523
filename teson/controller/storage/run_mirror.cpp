#include "teson/controller/storage/run_mirror.h"

#include <chrono>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/console/output.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/programs.h"

namespace teson::controller {

RunMirror::RunMirror(const job::Config& config, std::stop_token stop)
    : url_(config.checkpoint.dir),
      folder_(std::filesystem::absolute(job::run_dir(config))),
      stop_(std::move(stop)) {}

Result<nlohmann::json> RunMirror::ask(const char* action, nlohmann::json request) {
  const std::lock_guard lock(mutex_);
  if (!helper_) return fail(ErrorKind::failed, "its process has ended");
  request["command"] = "storage";
  request["action"] = action;
  auto answer = helper_->call(request, url_, {});
  if (!answer) helper_.reset();
  return answer;
}

Result<void> RunMirror::open(bool anew) {
  {
    const std::lock_guard lock(mutex_);
    // The records of a run that is stopping are still worth a wait.
    helper_.emplace("").stop_with(stop_, std::chrono::seconds(5));
  }
  // The pod that this one takes the place of may live on for a while.
  const bool waits = hosts::own_launcher().keeps_processes();
  const auto opened = ask("open_mirror", {{"folder", folder_}, {"anew", anew}, {"waits", waits}});
  return opened ? Result<void>() : fail(opened.error().in("checkpoint.dir"));
}

Result<void> RunMirror::start() {
  return ask("start_mirror", {}).map([](const nlohmann::json&) {});
}

Result<std::string> RunMirror::tick() {
  if (now() < next_look_) return "";
  next_look_ = now() + std::chrono::seconds(1);
  const auto status = ask("poll_mirror", {});
  if (status && !status->value("lost", "").empty())
    return fail(ErrorKind::failed, status->at("lost"));
  std::string problem = status ? status->value("problem", "") : "";
  if (!status) {  // the process was killed
    const auto opened = open(/*anew=*/false).and_then([this] { return start(); });
    if (!opened && opened.error().kind == ErrorKind::invalid) return fail(opened.error());
    if (!opened) problem = opened.error().message;
    next_look_ = now() + std::chrono::seconds(opened ? 1 : 300);
  }
  if (std::exchange(problem_, problem) == problem || problem.empty()) return "";
  return "the run's records are not being uploaded: " + problem;
}

Result<bool> RunMirror::covers(std::int64_t step) {
  if (recorded_ < step) return false;
  const auto status = ask("poll_mirror", {{"step", step}});
  if (status && !status->value("lost", "").empty())
    return fail(ErrorKind::invalid, status->at("lost"));
  return status && status->at("covers") == true;
}

void RunMirror::close() {
  if (const std::lock_guard lock(mutex_); !helper_) return;
  if (const auto closed = ask("close_mirror", {}); !closed) {
    const bool was_stopped = closed.error().kind == ErrorKind::aborted;
    console::tell_message("the run's last records were not uploaded: " +
                          (was_stopped ? "the bucket does not answer" : closed.error().message));
  }
  const std::lock_guard lock(mutex_);
  helper_.reset();
}

}  // namespace teson::controller

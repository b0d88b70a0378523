#include "teson/controller/telemetry/run_console.h"

#include <cmath>
#include <cstdlib>
#include <string>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/controller/recovery_policy.h"
#include "teson/job/event_fields.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace {

constexpr double seconds_to_go_by = 2;
constexpr std::size_t repeated_cause_bytes_max = 100;

bool has_replicas(const job::Config& config) {
  return recovery_policy(config).owns_quorum || config.cluster.replicas > 1;
}

bool is_same_file(int fd, int other_fd) {
  struct stat one{};
  struct stat other{};
  return ::fstat(fd, &one) == 0 && ::fstat(other_fd, &other) == 0 && one.st_dev == other.st_dev &&
         one.st_ino == other.st_ino;
}

}  // namespace

std::string message_of(const job::EventRecord& event) {
  using enum job::EventKind;
  const job::EventKind kind = event.kind;
  const std::string_view cause = event.cause;
  const int replica = event.replica.value_or(0);
  const std::int64_t step = event.step.value_or(0);
  if (kind == resumed) return fmt::format("resumed from step {} ({})", step, cause);
  if (kind == failure)
    return fmt::format("replica {} failed after step {}: {}", replica, step, cause);
  if (kind == rejoin) return fmt::format("replica {} is back at step {}", replica, step);
  if (kind == evaluation && event.loss)
    return fmt::format("step {}: validation loss {:.4f}", step, *event.loss);
  if (event.topic == job::Topic::host_faulty) return "";
  if (kind == warning && event.step)
    return fmt::format("teson: no checkpoint of step {}: {}", step, cause);
  if (kind == warning) return fmt::format("teson: {}", cause);
  return "";
}

std::string name_of_replica(const job::Config& config, int replica) {
  return has_replicas(config) ? fmt::format("replica {}", replica) : "the job";
}

bool is_checking() {
  return std::getenv("TESON_CHECK") != nullptr;
}

RunConsole::RunConsole(const job::Config& config, const RunSummary& summary)
    : config_(config),
      summary_(summary),
      live_({.fd = STDERR_FILENO, .terminal = console::LiveLine::is_terminal(STDERR_FILENO)}),
      shares_stdout_(is_same_file(STDOUT_FILENO, STDERR_FILENO)) {}

void RunConsole::pass_on(std::string_view text, int fd) {
  (void)write_all(fd, text, "the output");
  if (fd == STDERR_FILENO || shares_stdout_) is_within_line_ = !text.ends_with('\n');
}

void RunConsole::message(std::string_view text) {
  if (std::exchange(is_within_line_, false)) live_.message("");
  live_.message(text);
}

void RunConsole::show_lines(std::string_view lines) {
  while (!lines.empty()) {
    exception_above_ = take_line(lines);
    message(exception_above_);
  }
}

void RunConsole::show_failure(job::EventRecord event) {
  const std::string text = message_of(event);
  const std::string earlier_cause =
      std::exchange(long_cause_, event.cause.size() > repeated_cause_bytes_max ? event.cause : "");
  const bool is_as_others =
      !long_cause_.empty() && long_cause_ == earlier_cause && has_replicas(config_);
  if (const std::string exception = std::exchange(exception_above_, ""); !exception.empty()) {
    // Only its place in the script may follow, or `KeyError: 1` would match `KeyError: 12`.
    const std::size_t place = (event.cause + " (").find(exception + " (");
    if (place != std::string::npos)
      event.cause.replace(place, std::string::npos, "the exception above");
  }
  if (std::exchange(last_failures_[event.replica.value_or(0)], text) == text || is_as_others)
    event.cause = "the same cause";
  if (has_replicas(config_)) return message(message_of(event));
  const std::int64_t step = std::exchange(attempts_step_, 0);
  message(fmt::format("attempt {} ended{}: {}", summary_.figures().restarts + 1,
                      step > 0 ? fmt::format(" after step {}", step) : "", event.cause));
}

void RunConsole::show_recovery(reliability::Action action) {
  if (is_checking()) return;
  if (!has_replicas(config_)) {
    message("restarting all ranks");
  } else if (action == reliability::Action::resume) {
    message("no replica has the state, so training restarts from the newest checkpoint, if any");
  } else if (action == reliability::Action::go_on_smaller) {
    message("the other replicas go on without it until it can be replaced");
  } else if (action != reliability::Action::stop) {
    message(config_.script.torchrun
                ? "it will be replaced, and torchft heals it as long as another replica lives"
                : "it will be replaced, and no step is lost as long as another replica lives");
  }
}

void RunConsole::show(const job::EventRecord& event) {
  if (event.is_snapshot && event.kind == job::EventKind::checkpoint) return;
  if (!has_replicas(config_) && event.kind == job::EventKind::rejoin) return;
  if (event.kind == job::EventKind::failure) return show_failure(event);
  std::string text = message_of(event);
  if (const std::size_t place = text.find(long_cause_); !long_cause_.empty() && place != text.npos)
    text.replace(place, long_cause_.size(), "the error above");
  if (!text.empty()) message(text);
  if (event.is_planned && contains(config_.script.options, "check=1")) return;  // A check is brief.
  std::string phases;
  for (const auto& [name, time] : event.phases)
    phases += fmt::format("{} {} {:.1f} s", phases.empty() ? " " : ",", name, to_seconds(time));
  if (!phases.empty()) message(phases);
  if (event.kind == job::EventKind::checkpoint && wanted_after_ && event.step > wanted_after_) {
    wanted_after_.reset();
    message(fmt::format("checkpoint of step {}: {}", event.step.value_or(0), event.cause));
  }
}

void RunConsole::show(const job::StepRecord& step) {
  attempts_step_ = step.step;
  // A step without a token to learn has no loss.
  if (step.skipped || step.has_diverged() || std::isfinite(step.loss)) loss_ = step.loss;
  const double rate = summary_.figures().tokens_per_s;
  const std::int64_t left = config_.train.steps - step.step;
  if (time_told_ || job::is_script(config_) || summary_.seconds_trained() < seconds_to_go_by ||
      rate == 0)
    return;
  time_told_ = true;
  if (left <= 0) return;
  message(fmt::format("time:   about {} for the {} steps that are left, at {} {} a second",
                      console::format_seconds(tokens_left() / rate), left,
                      console::format_count(rate), counts_samples() ? "samples" : "tokens"));
}

void RunConsole::show(const job::PrintedLine& line) {
  if (line.place && line.place <= printed_) return;
  if (line.place) printed_ = line.place;
  std::string_view text = line.text;
  const std::size_t last_break = text.rfind('\n');
  if (last_break == text.npos)
    return live_.pass_on(text, line.is_error ? STDERR_FILENO : STDOUT_FILENO);
  // The exception's own words may vary, and come again with each failure.
  if (!tracebacks_.emplace(text.substr(0, last_break)).second) return;
  exception_above_ = text.substr(last_break + 1);
  while (!text.empty())
    live_.pass_on(take_line(text), STDERR_FILENO);
}

// Only the steps so far tell how large the batches of a function are.
double RunConsole::tokens_left() const {
  const job::Summary& done = summary_.figures();
  const double per_step = config_.data.function.empty()
                              ? static_cast<double>(job::tokens_per_step(config_))
                              : static_cast<double>(done.tokens) / static_cast<double>(done.steps);
  return static_cast<double>(config_.train.steps - done.steps) * per_step;
}

void RunConsole::draw_progress(const plan::Utilization& utilization, int replicas_alive,
                               int failures, const std::set<int>& coming_back) {
  if (!summary_.has_steps() || is_checking() || job::serves_calls(config_)) return;
  if (!recovery_policy(config_).owns_ranks) return;  // such a script draws its own
  const double rate = summary_.recent_tokens_per_s();
  console::Progress progress{.step = summary_.figures().steps,
                             .steps = summary_.figures().steps_planned,
                             .loss = loss_,
                             .tokens_per_s = rate,
                             .replicas_alive = replicas_alive,
                             .replicas = summary_.figures().replicas,
                             .failures = failures,
                             .tflops = utilization.tflops(rate),
                             .mfu = utilization.mfu(rate),
                             .counts_samples = counts_samples()};
  if (!job::is_script(config_)) {
    if (rate > 0) progress.seconds_left = tokens_left() / rate;
  } else if (const auto left = progress.steps - progress.step;
             left >= 0 && summary_.recent_step_seconds() > 0) {
    progress.seconds_left = static_cast<double>(left) * summary_.recent_step_seconds();
  }
  if (!coming_back.empty()) {
    progress.note = coming_back.size() == 1
                        ? fmt::format("replica {} is coming back", *coming_back.begin())
                        : fmt::format("replicas {} are coming back", fmt::join(coming_back, ", "));
  }
  live_.update(progress);
}

void RunConsole::set_saving(std::optional<std::int64_t> step) {
  saving_ = step;
  saving_since_ = now();
  saving_notice_ = {};
}

void RunConsole::tick() {
  if (!saving_ || !saving_notice_.failed("", now())) return;
  message(fmt::format("the checkpoint of step {} is being written, for {:.0f} s by now", *saving_,
                      to_seconds(now() - saving_since_)));
}

}  // namespace teson::controller

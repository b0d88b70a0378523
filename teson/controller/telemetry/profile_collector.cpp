#include "teson/controller/telemetry/profile_collector.h"

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <map>
#include <mutex>
#include <set>
#include <utility>
#include <vector>

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/file.h"
#include "teson/base/parse_number.h"
#include "teson/base/thread.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/telemetry/profile_summary.h"
#include "teson/controller/telemetry/profile_trace.h"

namespace teson::controller {
namespace {

// The first steps of a session allocate buffers, load kernels and run an audit.
constexpr std::int64_t profile_warmup_steps = 2, profile_default_steps = 3, profile_steps_max = 100;
// A span takes about 170 bytes in the trace, which a browser must be able to load. Workers share
// the first number; the second leaves room for repeated steps and added replicas.
constexpr std::int64_t trace_spans_planned = 1'000'000, trace_spans_max = 2'000'000;
constexpr std::int64_t report_spans_min = 32;
constexpr Duration report_patience = std::chrono::seconds(5);
// A script reads torch's trace only after its last step.
constexpr Duration script_report_patience = std::chrono::seconds(60);
constexpr double order_seconds = 0.5;  // until all workers have an order

class MonotonicClock final : public job::ControllerClock {
 public:
  Instant read() override { return now(); }
};

}  // namespace

// Threads: add() from the sink's, the rest from the controller's.
class ProfileCollector::Files {
 public:
  Files(job::RunPaths paths, const job::ClusterSection& cluster)
      : paths_(std::move(paths)),
        shards_(cluster.workers_per_replica()),
        trace_(cluster, now()),
        summary_(cluster) {}

  void add(const job::ProfileReport& report) {
    const Instant arrived = now();
    {
      const std::lock_guard lock(files_mutex_);
      if (is_finished_) return;
      summary_.add(report);
      notes_.insert(report.recording.notes.begin(), report.recording.notes.end());
      if (report.clock) {
        clock_error_ = std::max(clock_error_, report.clock->error);
      } else {
        notes_.insert("a worker could not compare its clock; its spans may appear late");
      }
      spans_ += std::ssize(report.recording.spans);
      if (spans_ <= trace_spans_max) {
        write(trace_.events(report, report.clock ? report.clock->offset : arrived - report.sent));
      } else {
        notes_.insert(fmt::format("the trace ends after {} spans", trace_spans_max));
      }
    }
    const std::lock_guard lock(steps_mutex_);
    Step& step = steps_[report.step];
    step.was_interrupted = step.was_interrupted || !report.is_complete;
    if (!report.is_complete) return;
    step.workers = report.replicas * shards_;
    ++step.reports;
    reported_.notify_all();
  }

  bool wait_for(std::int64_t number, Instant deadline) {
    std::unique_lock lock(steps_mutex_);
    const auto is_whole = [&] { return steps_[number].is_whole(); };
    return is_whole() || (now() < deadline && reported_.wait_until(lock, deadline, is_whole));
  }

  std::string finish(job::StepRange wanted, std::int64_t newest) {
    const std::lock_guard lock(files_mutex_);
    is_finished_ = true;
    if (spans_ == 0) {
      return newest == 0 ? fmt::format("profile: the run stopped before step {}\n", wanted.first)
                         : "profile: no worker has reported its recording\n";
    }
    const std::vector<std::string> notes = all_notes(wanted, newest);
    std::string ending = "\n";
    for (const std::string& note : notes)
      ending += fmt::format("note: {}\n", console::printable(note));
    write(ProfileTrace::closing(notes));
    std::error_code code;
    if (written_) std::filesystem::rename(partial(), paths_.profile_trace(), code);
    if (code) written_ = fail_errno("rename", partial(), code.value());
    std::filesystem::remove(partial(), code);
    file_ = Fd();
    const auto tables = write_file_atomic(paths_.profile_tables(),
                                          summary_.text(ProfileSummary::Length::full) + ending);
    ending += written_ ? fmt::format("trace:  {} (open it at https://ui.perfetto.dev)\n",
                                     paths_.profile_trace().string())
                       : fmt::format("the trace was not written: {}\n", written_.error().message);
    ending += tables ? fmt::format("tables: {}\n", paths_.profile_tables().string())
                     : fmt::format("the tables were not written: {}\n", tables.error().message);
    return summary_.text(ProfileSummary::Length::brief) + ending;
  }

 private:
  struct Step {
    int workers = 0, reports = 0;  // of the attempt that committed it
    bool was_interrupted = false;
    bool is_whole() const { return reports > 0 && reports >= workers; }
  };

  std::filesystem::path partial() const { return paths_.profile_trace().string() + ".part"; }

  void write(const std::string& text) {
    if (written_ && !file_) {
      written_ = open_file(partial(), O_WRONLY | O_CREAT | O_TRUNC).and_then([&](Fd opened) {
        file_ = std::move(opened);
        return write_all(file_.get(), ProfileTrace::opening(), partial());
      });
    }
    if (written_) written_ = write_all(file_.get(), text, partial());
  }

  std::vector<std::string> all_notes(job::StepRange wanted, std::int64_t newest) {
    std::vector<std::string> notes(notes_.begin(), notes_.end());
    std::vector<std::int64_t> interrupted, repeated, incomplete;
    const std::lock_guard lock(steps_mutex_);
    for (std::int64_t number = wanted.first; number <= wanted.last; ++number) {
      if (steps_[number].was_interrupted) interrupted.push_back(number);
      if (steps_[number].reports > steps_[number].workers) repeated.push_back(number);
      if (number <= newest && !steps_[number].is_whole()) incomplete.push_back(number);
    }
    if (!interrupted.empty()) {
      notes.push_back(
          fmt::format("a failure or a change of replicas interrupted step {}. The trace shows the "
                      "recovery, and the tables leave it out",
                      fmt::join(interrupted, ", ")));
    }
    if (!repeated.empty()) {
      notes.push_back(fmt::format("a rollback repeated step {}. The tables count every repetition",
                                  fmt::join(repeated, ", ")));
    }
    if (!incomplete.empty())
      notes.push_back(fmt::format("not all workers reported step {}", fmt::join(incomplete, ", ")));
    if (newest < wanted.last)
      notes.push_back(fmt::format("the run stopped before step {} was committed", wanted.last));
    if (clock_error_ > Duration()) {
      notes.push_back(fmt::format("the hosts' clocks are aligned to within {:.3f} ms",
                                  2 * to_ms(clock_error_)));
    }
    return notes;
  }

  const job::RunPaths paths_;
  const int shards_;

  // The controller looks at the steps all the time, and must not wait for the disk.
  Mutex steps_mutex_;
  Condition reported_;
  std::map<std::int64_t, Step> steps_;

  Mutex files_mutex_;
  ProfileTrace trace_;
  ProfileSummary summary_;
  Fd file_;
  Result<void> written_;
  std::int64_t spans_ = 0;
  std::set<std::string> notes_;
  Duration clock_error_{};
  bool is_finished_ = false;
};

class ProfileCollector::Sink final : public job::ProfileSink {
 public:
  explicit Sink(std::shared_ptr<Files> files) : files_(std::move(files)) {}
  void add(const job::ProfileReport& report) override { files_->add(report); }

 private:
  std::shared_ptr<Files> files_;
};

Result<job::StepRange> parse_step_range(std::string_view text) {
  const std::size_t dash = text.find('-');
  const auto first = parse_number<std::int64_t>(text.substr(0, dash));
  const auto last =
      dash == std::string_view::npos ? first : parse_number<std::int64_t>(text.substr(dash + 1));
  if (first && last && *first >= 1 && *last >= *first && *last - *first < profile_steps_max)
    return job::StepRange{*first, *last};
  return fail(ErrorKind::invalid,
              "expected a step or up to {} steps, such as 50 or 50-54, found '{}'",
              profile_steps_max, text);
}

Result<std::optional<job::StepRange>> steps_to_profile(const ProfileWanted& wanted,
                                                       std::int64_t done, std::int64_t steps) {
  job::StepRange range;
  if (wanted.steps) {
    range = *wanted.steps;
  } else {
    range.first = std::min(done + profile_warmup_steps + 1, steps);
    range.last = range.first + profile_default_steps - 1;
  }
  if (range.first > steps) {
    return fail(ErrorKind::invalid,
                "--profile-steps: expected steps up to the run's last, {}, found {}", steps,
                range.first);
  }
  range = {std::max(range.first, done + 1), std::min(range.last, steps)};
  return range.size() > 0 ? std::optional(range) : std::nullopt;
}

job::StepRange next_steps_to_profile(std::int64_t step, double seconds) {
  const auto meanwhile = static_cast<std::int64_t>(order_seconds / std::max(seconds, 1e-4));
  const std::int64_t first = step + 2 + meanwhile;
  return {first, first + profile_default_steps - 1};
}

ProfileCollector::ProfileCollector(const job::Config& config, const job::RunPaths& paths,
                                   job::StepRange steps, actor::Hosting& system)
    : files_(std::make_shared<Files>(paths, config.cluster)),
      patience_(job::is_script(config) ? script_report_patience : report_patience) {
  const std::int64_t reports = steps.size() * config.cluster.workers();
  order_.steps = steps;
  order_.spans_max =
      static_cast<std::uint64_t>(std::max(trace_spans_planned / reports, report_spans_min));
  order_.sink = system.host<job::ProfileSink>("profile", std::make_unique<Sink>(files_));
  order_.clock = system.host<job::ControllerClock>("clock", std::make_unique<MonotonicClock>());
}

void ProfileCollector::committed(std::int64_t step) {
  step = std::min(step, order_.steps.last);
  if (step < order_.steps.first || step <= newest_step_) return;
  newest_step_ = step;
  overdue_ = now() + patience_;
}

bool ProfileCollector::is_due() const {
  return newest_step_ == order_.steps.last &&
         (now() >= overdue_ || files_->wait_for(newest_step_, Instant()));
}

std::string ProfileCollector::finish() {
  files_->wait_for(newest_step_, std::min(overdue_, now() + report_patience));
  return files_->finish(order_.steps, newest_step_);
}

}  // namespace teson::controller

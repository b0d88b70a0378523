#include "tests/simulation/run_checks.h"

#include <algorithm>
#include <cstdint>
#include <iterator>
#include <numeric>
#include <span>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/hash.h"
#include "teson/data/sampler.h"
#include "teson/job/run_folder.h"
#include "teson/job/sample_ledger.h"
#include "teson/job/summary.h"
#include "teson/quorum/protocol.h"
#include "tests/simulation/small_engine.h"

namespace teson::simulation {
namespace {

class Checks {
 public:
  Checks(const job::Config& config, const job::RunEnd& end, const Expected& expected)
      : config_(config), end_(end), expected_(expected), paths_{config.run.dir} {}

  std::vector<std::string> run() {
    check_end(config_.train.steps);
    check_samples();
    check_failures();
    return std::move(faults_);
  }

  std::vector<std::string> run(const ScriptedJob& script) {
    is_actor_ = script.front().has_value();
    ScriptCalls calls = script.calls();
    const auto gives_weights = [&](std::uint64_t process) {
      return script_weights_sha256(calls, process) == end_.weights_sha256;
    };
    if (std::ranges::none_of(script.first_leaders(), gives_weights) && !has_told_of_doubt())
      fault("the weights are not those of the script in one process");
    std::erase_if(calls, [](const auto& call) { return call.kind != ScriptCall::Kind::step; });
    if (is_actor_ && expected_.audits_pass)
      std::ranges::copy(script.front()->wrong_answers(), std::back_inserter(faults_));
    // Only the records tell how many empty steps an actor has taken.
    check_end(is_actor_ ? std::max(end_.step, std::ssize(calls)) : std::ssize(calls));
    if (expected_.records) check_script_records(std::move(calls));
    check_failures();
    return std::move(faults_);
  }

 private:
  void fault(std::string text) { faults_.push_back(std::move(text)); }

  // A host that miscomputes cannot be found while no other takes part, but the run must say so.
  bool has_told_of_doubt() const {
    const auto events = job::read_event_records(paths_.events());
    const auto tells = [](const job::EventRecord& event) {
      return event.cause.find("were not audited, which takes") != std::string::npos;
    };
    return !expected_.audits_pass && events && std::ranges::any_of(*events, tells);
  }

  // A history that was lost may have had more empty steps than the one that replaced it.
  template <typename Line>
  Result<std::vector<Line>> of_last_history(Result<std::vector<Line>> lines) const {
    if (lines && is_actor_)
      std::erase_if(*lines, [this](const Line& line) { return line.step > end_.step; });
    return lines;
  }

  void check_end(std::int64_t steps) {
    if (end_.step != steps) fault(fmt::format("it ended after step {} of {}", end_.step, steps));
    expected_.records ? check_metrics(steps) : check_gaps_are_told();
  }

  void check_metrics(std::int64_t planned) {
    const auto steps = of_last_history(job::read_step_records(paths_.metrics()));
    if (!steps) return fault(steps.error().message);
    if (std::ssize(*steps) != planned)
      fault(fmt::format("metrics.jsonl has {} of {} steps", steps->size(), planned));
    const auto summary = job::read_summary(paths_.summary());
    if (!summary) return fault(summary.error().message);
    if (summary->status != "completed" || summary->steps != planned)
      fault(fmt::format("summary.json says: {} after step {}", summary->status, summary->steps));
    if (expected_.loses_steps && summary->steps_lost == 0)
      fault("steps were lost, but summary.json counts none");
  }

  void check_gaps_are_told() {
    const auto steps = job::read_step_records(paths_.metrics());
    const auto events = job::read_event_records(paths_.events());
    if (!steps || !events) return fault("the records cannot be read");
    const auto tells = [](const job::EventRecord& event) {
      return event.kind == job::EventKind::warning && event.cause.starts_with("the ledger ");
    };
    if (std::ssize(*steps) < end_.step && std::ranges::none_of(*events, tells))
      fault(fmt::format("no warning says that only {} steps were recorded", steps->size()));
  }

  // In elastic mode a lane may be missing in a step, and the ledger says of which samples the
  // weights were made. Otherwise they are those of an undisturbed run, whatever it says.
  void check_samples() {
    std::vector<int> all(static_cast<std::size_t>(config_.batch.lanes));
    std::iota(all.begin(), all.end(), 0);
    std::vector<std::vector<int>> lanes(static_cast<std::size_t>(config_.train.steps), all);
    if (config_.train.mode == job::Mode::elastic) {
      if (!expected_.records) return;
      lanes = lanes_of_ledger();
    } else if (expected_.records) {
      check_ledger();
    }
    const std::string weights = weights_sha256(config_, lanes);
    if (end_.weights_sha256 != weights)
      fault(fmt::format("the weights are {}, from its samples come {}", end_.weights_sha256,
                        weights));
  }

  std::uint64_t planned_hash(std::int64_t step, int lane) const {
    const auto lanes = static_cast<std::uint64_t>(config_.batch.lanes);
    const data::SampleId id{.index = static_cast<std::uint64_t>(step - 1) * lanes +
                                     static_cast<std::uint64_t>(lane)};
    return data::sample_hash(std::span(&id, 1));
  }

  void check_ledger() {
    const job::LedgerPlan plan{
        .steps = config_.train.steps,
        .lanes = config_.batch.lanes,
        .samples_per_lane = config_.batch.sequences,
        .sample_hash = [this](std::int64_t step, int lane) { return planned_hash(step, lane); }};
    const auto lines = job::read_ledger(paths_.ledger());
    if (!lines) return fault(lines.error().message);
    job::LedgerTally tally;
    for (const job::LedgerLine& line : *lines)
      tally.add(line, plan);
    if (const job::LedgerCheck ledger = tally.check(plan); !ledger.complete())
      fault("the ledger: " + (ledger.problems.empty() ? "incomplete" : ledger.problems.front()));
  }

  std::vector<std::vector<int>> lanes_of_ledger() {
    std::vector<std::vector<int>> lanes(static_cast<std::size_t>(config_.train.steps));
    const auto ledger = job::read_ledger(paths_.ledger());
    if (!ledger) fault(ledger.error().message);
    for (const job::LedgerLine& line : ledger.value_or(std::vector<job::LedgerLine>())) {
      if (line.step < 1 || line.step > config_.train.steps) continue;
      auto& of_step = lanes[static_cast<std::size_t>(line.step - 1)];
      for (const job::LaneEntry& entry : line.lanes) {
        if (entry.sample_hash != planned_hash(line.step, entry.lane))
          fault(fmt::format("step {} lane {}: other samples than planned", line.step, entry.lane));
        of_step.push_back(entry.lane);
      }
      std::sort(of_step.begin(), of_step.end());
      if (std::adjacent_find(of_step.begin(), of_step.end()) != of_step.end())
        fault(fmt::format("step {}: a lane was used twice", line.step));
    }
    for (std::size_t step = 0; step < lanes.size(); ++step)
      if (lanes[step].empty()) fault(fmt::format("step {}: no lane in the ledger", step + 1));
    return lanes;
  }

  void check_script_records(ScriptCalls steps) {
    const auto metrics = of_last_history(job::read_step_records(paths_.metrics()));
    const auto ledger = of_last_history(job::read_ledger(paths_.ledger()));
    for (std::size_t i = 0; metrics && i < metrics->size() && i <= steps.size(); ++i) {
      if ((*metrics)[i].is_empty) steps.emplace(steps.begin() + static_cast<std::ptrdiff_t>(i));
    }
    if (!metrics || !ledger || metrics->size() != steps.size() || ledger->size() != steps.size())
      return fault("the metrics or the ledger do not have one line for each step");
    std::int64_t tokens = 0;  // one for each item
    for (std::size_t i = 0; i < steps.size(); ++i) {
      const job::StepRecord& record = (*metrics)[i];
      tokens += std::ssize(steps[i].items);
      if (std::cmp_not_equal(record.step, i + 1) || record.tokens != tokens ||
          (!record.is_empty && record.loss != script_loss(steps[i])))
        fault("metrics.jsonl has the wrong line " + job::to_json(record));
      if ((*ledger)[i].step != record.step || !has_each_once((*ledger)[i], steps[i].items))
        fault("the ledger has the wrong line " + job::to_json((*ledger)[i]));
    }
  }

  bool has_each_once(const job::LedgerLine& line, std::span<const std::uint64_t> items) const {
    if (std::ssize(line.lanes) != std::min<std::ptrdiff_t>(std::ssize(items), config_.batch.lanes))
      return false;
    for (const job::LaneEntry& lane : line.lanes) {
      const auto count = static_cast<std::size_t>(lane.samples);
      if (count > items.size() || lane.sample_hash != hash64(std::as_bytes(items.first(count))))
        return false;
      items = items.subspan(count);
    }
    return items.empty();
  }

  // Who works is not taken for somebody who does not, and who was killed is missed.
  void check_failures() {
    const auto events = job::read_event_records(paths_.events());
    if (!events) return fault(events.error().message);
    std::vector<std::string> causes;
    bool has_lost_state = false;
    for (const auto& event : *events) {
      has_lost_state |= event.kind == job::EventKind::decision && event.cause.starts_with("resume");
      // Only the leader has that log, so its follower starts again after the leader's death.
      const bool has_died = has_lost_state || !causes.empty();
      if (has_died && event.cause == "the log that it was catching up with is lost") continue;
      if (event.kind == job::EventKind::failure) causes.push_back(event.cause);
      if (event.kind == job::EventKind::audit && event.cause != "clean" && expected_.audits_pass)
        fault("an audit of healthy hosts has failed: " + event.cause);
    }
    const auto forbid = [&](quorum::Cause cause) {
      if (std::count(causes.begin(), causes.end(), quorum::to_string(cause)) > 0)
        fault(fmt::format("a worker has failed for the cause {}, which nobody gave",
                          to_string(cause)));
    };
    forbid(quorum::Cause::mismatch);
    if (expected_.all_work) forbid(quorum::Cause::hang);
    for (const auto cause :
         {quorum::Cause::silent, quorum::Cause::no_status, quorum::Cause::unreachable}) {
      if (expected_.all_are_heard) forbid(cause);
    }
    if (expected_.replacements_fail && expected_.failures && !expected_.failures->empty())
      causes.resize(std::min(causes.size(), expected_.failures->size()));
    if (expected_.failures && causes != *expected_.failures)
      fault(fmt::format("events.jsonl tells of the failures [{}], expected [{}]",
                        fmt::join(causes, ", "), fmt::join(*expected_.failures, ", ")));
  }

  const job::Config& config_;
  const job::RunEnd& end_;
  const Expected& expected_;
  const job::RunPaths paths_;
  bool is_actor_ = false;
  std::vector<std::string> faults_;
};

}  // namespace

std::vector<std::string> check_run(const job::Config& config, const job::RunEnd& end,
                                   const Expected& expected) {
  return Checks(config, end, expected).run();
}

std::vector<std::string> check_script_run(const job::Config& config, const job::RunEnd& end,
                                          const Expected& expected, const ScriptedJob& script) {
  return Checks(config, end, expected).run(script);
}

}  // namespace teson::simulation

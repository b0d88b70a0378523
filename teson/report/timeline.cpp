#include "teson/report/timeline.h"

#include <algorithm>
#include <iterator>
#include <map>
#include <set>
#include <span>
#include <sstream>
#include <utility>

#include <fmt/format.h>

#include "teson/job/event_fields.h"
#include "teson/job/size_event.h"
#include "teson/job/summary.h"

namespace teson::report {
namespace {

// Told at the end of the session, once its phases are known.
void take_phases(std::span<Timeline::Failure> failures, const job::EventRecord& event) {
  for (auto& failure : failures) {
    if (failure.replica != event.replica || failure.step != event.step || failure.commit_ms ||
        failure.reconfigure_ms)
      continue;
    failure.cause = event.cause;
    failure.detect_ms = event.detect_ms;
    failure.reconfigure_ms = event.reconfigure_ms;
    failure.commit_ms = event.commit_ms;
    failure.rejoin_ms = event.rejoin_ms;
    return;
  }
}

/// Of a text such as "replicas 0 1 2".
std::set<int> replicas_in(const std::string& text) {
  std::istringstream words(text);
  std::string first;
  words >> first;
  return {std::istream_iterator<int>(words), {}};
}

std::vector<std::pair<std::string, int>> worst_hosts(const Timeline& timeline) {
  std::map<std::string, int> counts;
  for (const auto& failure : timeline.failures) {
    if (!failure.host.empty()) ++counts[failure.host];
  }
  std::vector<std::pair<std::string, int>> hosts(counts.begin(), counts.end());
  std::ranges::stable_sort(hosts, {}, [](const auto& host) { return -host.second; });
  hosts.resize(std::min(hosts.size(), FailureFigures::hosts_max));
  return hosts;
}

/// Reads events in the order of time.
class TimelineReader {
  using enum job::EventKind;
  using enum TimePart;

 public:
  void read(const job::EventRecord& event) {
    if (event.kind == started || timeline_.sessions.empty()) begin_session(event);
    if (event.kind == rewound || has_finished_) return;  // between two sessions
    has_finished_ = event.kind == finished;
    Timeline::Session& session = timeline_.sessions.back();
    const double at = time_of(event);
    session.end = std::max(session.end, at);
    for (const auto& [replica, index] : away_)
      timeline_.failures[index].back = session.end;
    const int replica = event.replica.value_or(0);
    count_time(event, replica, at);
    switch (event.kind) {
      case epoch:
        if (session.training == session.begin) session.training = at;
        present_ = replicas_in(event.cause);
        timeline_.presence.push_back({at, static_cast<int>(present_.size())});
        break;
      case placed:
      case action:
        hosts_.insert(event.host);
        session.hosts = static_cast<int>(hosts_.size());
        break;
      case failure:
        add_failure(event, replica, at);
        break;
      case evidence:
        evidence_[event.host] = event.cause.substr(0, event.cause.find('\n'));
        break;
      case warning:
        if (auto* failure = newest_failure();
            failure != nullptr && event.topic == job::Topic::resume_differs)
          failure->resume += "; " + event.cause;
        break;
      case decision:
        if (job::size_of(event)) away_.clear();  // the job has the size that its user wants
        // It follows the failure, and says where that was.
        if (const auto found = away_.find(replica); found != away_.end()) {
          Timeline::Failure& failure = timeline_.failures[found->second];
          if (!failure.host.empty()) break;
          failure.host = event.host;
          failure.evidence = std::exchange(evidence_[event.host], {});
        }
        break;
      case rejoin:
        away_.erase(replica);
        break;
      case resumed:
        if (auto* failure = newest_failure())
          failure->resume =
              fmt::format("resumed from step {} ({})", event.step.value_or(0), event.cause);
        break;
      case recovered:
        take_phases(std::span(timeline_.failures).subspan(first_failure_), event);
        break;
      default:
        break;
    }
  }

  Timeline finish() {
    end_session();
    for (auto& session : timeline_.sessions) {
      if (session.training == session.begin) session.training = session.end;
    }
    return std::move(timeline_);
  }

 private:
  double time_of(const job::EventRecord& event) const {
    return timeline_.sessions.back().begin + to_seconds(Duration(event.wall_ns - began_ns_));
  }

  void begin_session(const job::EventRecord& event) {
    if (!has_finished_ && !timeline_.sessions.empty() && event.newest_step) {
      Timeline::Session& killed = timeline_.sessions.back();
      const double step_end = time_of(event) - event.stall_ms.value_or(0) / 1000;
      // The job has kept its nodes until a takeover, so that time is no pause.
      killed.end = std::max(killed.end, is_takeover(event) ? time_of(event) : step_end);
      time_.stop(step_end, *event.newest_step, is_takeover(event) ? detection : shutdown,
                 slowdown());
    }
    const std::size_t earlier_failures = timeline_.failures.size();
    if (is_takeover(event)) add_takeover(event);
    end_session();
    has_finished_ = false;
    const double begin = timeline_.seconds();
    if (is_takeover(event)) time_.wait(begin, restarts);
    if (!timeline_.presence.empty()) timeline_.presence.push_back({begin, 0});
    timeline_.sessions.push_back({begin, begin, begin});
    began_ns_ = event.wall_ns;
    first_failure_ = earlier_failures;
    away_.clear();
    present_.clear();
    hosts_.clear();
  }

  // Of a session that was killed, earlier releases tell only the steps up to its last checkpoint.
  void end_session() {
    time_.stop(timeline_.seconds(), std::exchange(saved_step_, 0), shutdown, slowdown());
    time_.wait(timeline_.seconds(), startup);
    charge_newest_failure();
  }

  Timeline::Failure* newest_failure() {
    return timeline_.failures.size() > first_failure_ ? &timeline_.failures.back() : nullptr;
  }

  void charge_newest_failure() {
    if (auto* failure = newest_failure()) {
      failure->seconds_lost += time_.seconds_lost() - seconds_charged_;
      failure->steps_lost += time_.steps_lost() - steps_charged_;
    }
    seconds_charged_ = time_.seconds_lost();
    steps_charged_ = time_.steps_lost();
  }

  std::optional<TimePart> slowdown() const {
    return away_.empty() ? std::nullopt : std::optional(fewer_replicas);
  }

  void count_time(const job::EventRecord& event, int replica, double at) {
    const auto kind = event.kind;
    const std::int64_t step = event.newest_step.value_or(event.step.value_or(0));
    // Earlier releases knew the time to detection only of injected faults.
    const double stall = event.stall_ms.value_or(event.detect_ms.value_or(0)) / 1000;
    // Without fault tolerance there are no epochs, and `hardware` marks the first step.
    if (kind == epoch || kind == rejoin || (kind == hardware && timeline_.presence.empty())) {
      time_.stop(at, step, restarts, kind == rejoin ? restarts : slowdown());
      time_.train(at, step);
    } else if (kind == failure) {
      time_.wait(at, restarts);
      if (present_.empty() || present_.contains(replica))
        time_.stop(at - stall, step, detection, slowdown());
      charge_newest_failure();
      time_.wait(at, restarts);
    } else if (kind == finished) {
      time_.stop(at - stall, step, shutdown, slowdown());
    } else if (kind == waited) {
      time_.served(at, stall);
    } else if (kind == checkpoint) {
      time_.saved(step, stall);
      saved_step_ = step;
    } else if (event.topic == job::Topic::waiting_for_host) {
      time_.wait(at, waiting_for_hosts);
    } else if (kind == action && !away_.empty()) {
      if (away_.contains(replica)) ++timeline_.restarts;
      time_.wait(at, restarts);
    }
  }

  void add_failure(const job::EventRecord& event, int replica, double at) {
    away_[replica] = timeline_.failures.size();
    timeline_.failures.push_back({.replica = replica,
                                  .cause = event.cause,
                                  .step = event.step.value_or(0),
                                  .at = at,
                                  .back = at,
                                  .detect_ms = event.detect_ms});
    if (present_.erase(replica) > 0)
      timeline_.presence.push_back({at, static_cast<int>(present_.size())});
  }

  void add_takeover(const job::EventRecord& event) {
    charge_newest_failure();
    ++timeline_.restarts;
    timeline_.failures.push_back(
        {.replica = -1,
         .cause = fmt::format("{}; '{}' took over",
                              job::label_of(job::FailureKind::controller_lost), event.host),
         .step = event.newest_step.value_or(0),
         .at = timeline_.seconds()});
  }

  Timeline timeline_;
  TimeAccount& time_ = timeline_.time;
  double seconds_charged_ = 0;  ///< what was lost before the newest failure
  std::int64_t steps_charged_ = 0;
  std::int64_t saved_step_ = 0;
  bool has_finished_ = false;
  std::map<std::string, std::string> evidence_;  ///< by host
  std::int64_t began_ns_ = 0;
  std::size_t first_failure_ = 0;
  std::map<int, std::size_t> away_;  ///< replicas by their newest failure
  std::set<int> present_;            ///< replicas that train
  std::set<std::string> hosts_;      ///< on which any did, in this session
};

}  // namespace

bool is_takeover(const job::EventRecord& event) {
  return event.kind == job::EventKind::started && !event.host.empty();
}

Timeline make_timeline(std::vector<job::EventRecord> events) {
  std::ranges::stable_sort(events, {}, &job::EventRecord::wall_ns);
  TimelineReader reader;
  for (const auto& event : events)
    reader.read(event);
  return reader.finish();
}

std::vector<int> fewest_replicas(const Timeline& timeline, std::size_t parts) {
  std::vector<int> fewest;
  if (timeline.presence.empty()) return fewest;
  auto next = timeline.presence.begin();
  int present = 0;
  for (std::size_t part = 1; part <= parts; ++part) {
    const double end = timeline.seconds() * static_cast<double>(part) / static_cast<double>(parts);
    int least = present;
    for (; next != timeline.presence.end() && next->at < end; ++next) {
      present = next->replicas;
      least = std::min(least, present);
    }
    fewest.push_back(least);
  }
  return fewest;
}

SavedStep newest_checkpoint(const std::vector<job::EventRecord>& events) {
  using enum job::EventKind;
  std::map<std::int64_t, std::int64_t> saved{{0, 0}};
  std::set<std::int64_t> snapshots;
  for (const auto& event : events) {
    const std::int64_t step = std::max<std::int64_t>(event.step.value_or(0), 0);
    const std::int64_t seconds = event.wall_ns / 1'000'000'000;
    if (event.kind == checkpoint) snapshots.erase(step);
    if (event.is_snapshot && step > 0) snapshots.insert(step);
    // Snapshots go with the end of the script.
    if (event.kind == finished && event.cause == "completed") {
      for (const std::int64_t each : snapshots)
        saved.erase(each);
    }
    const bool saves =
        event.kind == checkpoint || (event.kind == started && event.cause != "resumed");
    if (!saves && event.kind != resumed && event.kind != rewound) continue;
    saved.erase(saved.upper_bound(step), saved.end());
    // A controller may have died before it recorded the checkpoint that the next one resumes from.
    if (saves || !saved.contains(step)) saved[step] = seconds;
  }
  const auto [step, seconds] = *saved.rbegin();
  return {step, seconds, snapshots.contains(step) ? "snapshot" : "checkpoint"};
}

reliability::FailureHistory failure_history(const Timeline& timeline, int replicas) {
  reliability::FailureHistory history;
  history.hosts = replicas;
  history.hours = timeline.seconds() / 3600;
  for (const auto& failure : timeline.failures)
    history.failures.push_back({failure.at / 3600, failure.replica});
  return history;
}

FailureFigures failure_figures(const Timeline& timeline, int replicas) {
  const auto phase = [&](auto field) {
    std::vector<double> values;
    for (const auto& failure : timeline.failures) {
      if (failure.*field) values.push_back(*(failure.*field));
    }
    return FailureFigures::Phase{job::quantile(values, 0.5), job::quantile(values, 0.9),
                                 job::quantile(values, 1)};
  };
  const double seconds = timeline.seconds();
  const auto count = static_cast<double>(timeline.failures.size());
  const auto bounds = reliability::bounds_of_count(std::ssize(timeline.failures));
  // Not all sessions have told on how many machines they ran.
  double host_seconds = 0, host_failures = 0;
  for (const auto& session : timeline.sessions) {
    if (session.hosts == 0) continue;
    host_seconds += session.hosts * (session.end - session.begin);
    host_failures +=
        static_cast<double>(std::ranges::count_if(timeline.failures, [&](const auto& one) {
          return one.at > session.begin && one.at <= session.end;
        }));
  }
  return {.seconds_between = seconds / count,
          .between = {seconds / bounds.high, seconds / bounds.low},
          .for_replica_hour = 3600 * count / (seconds * replicas),
          .for_host_hour =
              host_seconds > 0 ? std::optional(3600 * host_failures / host_seconds) : std::nullopt,
          .worst_hosts = worst_hosts(timeline),
          .detect_ms = phase(&Timeline::Failure::detect_ms),
          .reconfigure_ms = phase(&Timeline::Failure::reconfigure_ms),
          .commit_ms = phase(&Timeline::Failure::commit_ms),
          .rejoin_ms = phase(&Timeline::Failure::rejoin_ms)};
}

}  // namespace teson::report

#include "teson/report/timeline.h"

#include <algorithm>
#include <iterator>
#include <map>
#include <set>
#include <sstream>
#include <utility>

#include "teson/job/size_event.h"
#include "teson/job/summary.h"

namespace teson::report {
namespace {

using job::EventKind;

double seconds_between(std::int64_t from_ns, std::int64_t to_ns) {
  return static_cast<double>(to_ns - from_ns) * 1e-9;
}

// Told at the end of the session, once its phases are known.
void take_phases(Timeline& timeline, std::size_t first, const job::EventRecord& event) {
  for (std::size_t i = first; i < timeline.failures.size(); ++i) {
    Timeline::Failure& failure = timeline.failures[i];
    if (failure.replica != event.replica || failure.step != event.step || failure.commit_ms ||
        failure.reconfigure_ms)
      continue;
    failure.cause = event.cause;
    failure.detect_ms = event.detect_ms;
    failure.fence_ms = event.fence_ms;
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
  std::stable_sort(hosts.begin(), hosts.end(),
                   [](const auto& a, const auto& b) { return a.second > b.second; });
  hosts.resize(std::min(hosts.size(), FailureFigures::hosts_max));
  return hosts;
}

/// How many replicas should have trained this step.
int size_at(const Timeline& timeline, std::int64_t step, int configured) {
  int size = 0;
  for (const Timeline::Size& each : timeline.sizes)
    if (each.step < step) size = each.replicas;
  return size > 0 ? size : configured;
}

/// Reads events in the order of time.
class TimelineReader {
 public:
  void read(const job::EventRecord& event) {
    if (event.kind == EventKind::rewound) return;  // between two sessions
    if (event.kind == EventKind::started || timeline_.sessions.empty()) begin_session(event);
    Timeline::Session& session = timeline_.sessions.back();
    const double at = session.begin + seconds_between(began_ns_, event.wall_ns);
    session.end = std::max(session.end, at);
    for (const auto& [replica, index] : away_)
      timeline_.failures[index].back = session.end;
    const int replica = event.replica.value_or(0);
    read_size(event);
    switch (event.kind) {
      case EventKind::epoch:
        if (session.training == session.begin) session.training = at;
        present_ = replicas_in(event.cause);
        timeline_.presence.push_back({at, static_cast<int>(present_.size())});
        break;
      case EventKind::placed:
      case EventKind::action:
        hosts_.insert(event.host);
        session.hosts = static_cast<int>(hosts_.size());
        break;
      case EventKind::failure:
        add_failure(event, replica, at);
        break;
      case EventKind::decision:
        // It follows the failure, and says where that was.
        if (const auto found = away_.find(replica); found != away_.end()) {
          std::string& host = timeline_.failures[found->second].host;
          if (host.empty()) host = event.host;
        }
        break;
      case EventKind::rejoin:
        away_.erase(replica);
        break;
      case EventKind::resumed:
        if (timeline_.failures.size() > first_failure_)
          timeline_.failures.back().resume = "resumed from step " +
                                             std::to_string(event.step.value_or(0)) + " (" +
                                             event.cause + ")";
        break;
      case EventKind::recovered:
        take_phases(timeline_, first_failure_, event);
        break;
      default:
        break;
    }
  }

  Timeline finish() {
    for (auto& session : timeline_.sessions) {
      if (session.training == session.begin) session.training = session.end;
    }
    return std::move(timeline_);
  }

 private:
  void begin_session(const job::EventRecord& event) {
    const double begin = timeline_.seconds();
    if (!timeline_.presence.empty()) timeline_.presence.push_back({begin, 0});
    timeline_.sessions.push_back({begin, begin, begin});
    began_ns_ = event.wall_ns;
    first_failure_ = timeline_.failures.size();
    away_.clear();
    present_.clear();
    hosts_.clear();
  }

  // A session that restores a size says so before its first epoch.
  void read_size(const job::EventRecord& event) {
    if (const auto size = job::size_of(event)) {
      timeline_.sizes.push_back({event.step.value_or(0), *size});
      has_size_ = true;
    } else if (event.kind == EventKind::started) {
      has_size_ = timeline_.sizes.empty();
    } else if (event.kind == EventKind::epoch && !std::exchange(has_size_, true)) {
      timeline_.sizes.push_back({event.step.value_or(0), 0});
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

  Timeline timeline_;
  bool has_size_ = true;  ///< the last of timeline_.sizes holds for this session
  std::int64_t began_ns_ = 0;
  std::size_t first_failure_ = 0;
  std::map<int, std::size_t> away_;  ///< replicas by their newest failure
  std::set<int> present_;            ///< replicas that train
  std::set<std::string> hosts_;      ///< on which any did, in this session
};

}  // namespace

Timeline make_timeline(std::vector<job::EventRecord> events) {
  std::stable_sort(events.begin(), events.end(),
                   [](const auto& a, const auto& b) { return a.wall_ns < b.wall_ns; });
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
  for (const auto& event : events) {
    const std::int64_t step = std::max<std::int64_t>(event.step.value_or(0), 0);
    const std::int64_t seconds = event.wall_ns / 1'000'000'000;
    const bool saves =
        event.kind == checkpoint || (event.kind == started && event.cause != "resumed");
    if (!saves && event.kind != resumed && event.kind != rewound) continue;
    saved.erase(saved.upper_bound(step), saved.end());
    // A controller may have died before it recorded the checkpoint that the next one resumes from.
    if (saves || !saved.contains(step)) saved[step] = seconds;
  }
  return {saved.rbegin()->first, saved.rbegin()->second};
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
  const auto phase = [&](std::optional<double> Timeline::Failure::* field) {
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
          return one.at >= session.begin && one.at <= session.end;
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

std::vector<TimeShare> share_out_time(const Timeline& timeline,
                                      const std::vector<job::StepRecord>& steps, std::int64_t lines,
                                      int replicas) {
  std::map<int, std::vector<double>> complete;  // times of steps, by the size that they had
  std::vector<double> usual;
  for (const auto& step : steps) {
    const int size = size_at(timeline, step.step, replicas);
    if (step.replicas < size) continue;
    usual.push_back(step.seconds);
    complete[size].push_back(step.seconds);
  }
  const double usual_seconds = job::quantile(usual, 0.5).value_or(0);
  std::map<int, double> medians;
  for (const auto& [size, times] : complete)
    medians[size] = job::quantile(times, 0.5).value_or(0);
  TimeShare training{"training", 0, 0, false};
  TimeShare fewer{"slower with fewer replicas", 0, 0, true};
  for (std::size_t i = 0; i < steps.size(); ++i) {
    const job::StepRecord& step = steps[i];
    // A step across a membership change includes the recovery, which is counted below.
    const bool interrupted = i > 0 && step.epoch != steps[i - 1].epoch;
    const int size = size_at(timeline, step.step, replicas);
    const double expected = medians.try_emplace(size, usual_seconds).first->second;
    const double seconds = interrupted ? std::min(step.seconds, expected) : step.seconds;
    const double more = step.replicas < size ? std::max(0.0, seconds - expected) : 0;
    training.seconds += seconds - more;
    fewer.seconds += more;
    fewer.times += more > 0 ? 1 : 0;
  }
  const std::int64_t again = std::max<std::int64_t>(0, lines - std::ssize(steps));
  const TimeShare repeated{"repeated steps", usual_seconds * static_cast<double>(again), again,
                           true};
  TimeShare starting{"starting", 0, std::ssize(timeline.sessions), false};
  for (const auto& session : timeline.sessions)
    starting.seconds += session.training - session.begin;

  // From the failure to the next committed step, of which that step itself would have been needed.
  // What several failures cost together is the first one's.
  std::map<std::string, TimeShare> by_cause;
  double counted = 0;
  for (const auto& failure : timeline.failures) {
    TimeShare& share =
        by_cause.try_emplace(failure.cause, TimeShare{failure.cause, 0, 0, true}).first->second;
    ++share.times;
    const double begin = std::max(counted, failure.at - failure.detect_ms.value_or(0) / 1000);
    const double end = failure.at + failure.commit_ms.value_or(0) / 1000 - usual_seconds;
    share.seconds += std::max(0.0, end - begin);
    counted = std::max(counted, end);
  }
  std::vector<TimeShare> shares = {training, starting};
  for (const auto& [cause, share] : by_cause)
    shares.push_back(share);
  if (fewer.times > 0) shares.push_back(fewer);
  if (again > 0) shares.push_back(repeated);
  double rest = timeline.seconds();
  for (const TimeShare& share : shares)
    rest -= share.seconds;
  if (rest > 0) shares.push_back({"checkpoints, the rest", rest, 0, false});
  return shares;
}

}  // namespace teson::report

#include "teson/controller/telemetry/profile_trace.h"

#include <algorithm>
#include <iterator>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/enum_name.h"
#include "teson/base/json.h"
#include "teson/job/parallel_rules.h"

namespace teson::controller {
namespace {

// Viewers sort processes by pid. A first life has its rank plus one, and later ones come after.
constexpr int later_pids = 1'000'000;
constexpr int first_tid = 2'000'000;

// The format has microseconds, which viewers read as doubles. Multiples of 1/8 are exact, so that a
// span which ends with its parent still lies within it.
double trace_time(std::int64_t ns) {
  const std::int64_t eighths = std::max<std::int64_t>(ns, 0) / 125;
  return static_cast<double>(eighths) / 8;
}

}  // namespace

std::string worker_name(int replica, int rank, const job::ClusterSection& cluster) {
  return fmt::format("replica {}{}", replica, job::rank_text(cluster, rank));
}

std::string ProfileTrace::opening() {
  return R"({"displayTimeUnit":"ms","traceEvents":[)";
}

std::string ProfileTrace::closing(const std::vector<std::string>& notes) {
  return fmt::format("\n],\"otherData\":{{\"notes\":{}}}}}\n", dump_json(notes));
}

int ProfileTrace::pid_of(const job::ProfileReport& report, std::string& out) {
  const bool is_first_event = pids_.empty();
  const auto [place, is_new] = pids_.try_emplace({report.replica, report.shard, report.instance});
  if (!is_new) return place->second;
  const bool is_restarted = lives_[{report.replica, report.shard}]++ > 0;
  place->second = is_restarted ? later_pids + static_cast<int>(pids_.size())
                               : 1 + report.replica * cluster_.workers_per_replica() + report.shard;
  const std::string name =
      fmt::format("{}{} on {}", worker_name(report.replica, report.shard, cluster_),
                  is_restarted ? ", restarted," : "", report.host);
  out += is_first_event ? "\n" : ",\n";
  out += fmt::format(R"({{"ph":"M","name":"process_name","pid":{},"args":{{"name":{}}}}})",
                     place->second, dump_json(name));
  return place->second;
}

int ProfileTrace::tid_of(int pid, const std::string& track, std::string& out) {
  const auto [place, is_new] =
      tids_.try_emplace({pid, track}, first_tid + static_cast<int>(tids_.size()));
  if (!is_new) return place->second;
  out += ",\n";
  out += fmt::format(R"({{"ph":"M","name":"thread_name","pid":{},"tid":{},"args":{{"name":{}}}}})",
                     pid, place->second, dump_json(track));
  return place->second;
}

std::string ProfileTrace::events(const job::ProfileReport& report, Duration offset) {
  const profile::Recording& recording = report.recording;
  std::string out;
  const int pid = pid_of(report, out);
  std::vector<int> tids;
  for (const std::string& track : recording.tracks)
    tids.push_back(tid_of(pid, track, out));
  std::vector<std::string> texts;
  for (const std::string& text : recording.texts)
    texts.push_back(dump_json(text));

  const std::int64_t shift_ns = (offset - origin_.time_since_epoch()).count();
  const auto to = std::back_inserter(out);
  for (const profile::Span& span : recording.spans) {
    const double begin = trace_time(span.begin_ns + shift_ns);
    fmt::format_to(to,
                   ",\n"
                   R"({{"ph":"X","cat":"{}","name":{},"pid":{},"tid":{},"ts":{:.3f},"dur":{:.3f})",
                   enum_name(span.kind), texts.at(span.name), pid, tids.at(span.track), begin,
                   trace_time(span.end_ns + shift_ns) - begin);
    if (profile::is_operator(span.kind)) {
      fmt::format_to(to, R"(,"args":{{"module":{},"shapes":{}}})", texts.at(span.module),
                     texts.at(span.shapes));
    } else if (span.kind == profile::Kind::collective) {
      fmt::format_to(to, R"(,"args":{{"bytes":{}}})", span.bytes);
    } else if (span.kind == profile::Kind::step) {
      fmt::format_to(to, R"(,"args":{{"step":{},"interrupted":{}}})", report.step,
                     !report.is_complete);
    }
    out += '}';
  }
  return out;
}

}  // namespace teson::controller

#include "teson/cluster/torchrun/failures.h"

#include <algorithm>
#include <array>
#include <cstddef>
#include <utility>

#include "teson/cluster/control/group_restarts.h"

namespace teson::cluster::torchrun {
namespace {

// The second try shows that it repeats, and the third is made on a spare if there is one.
constexpr std::size_t tries_alike_max = 3;

}  // namespace

bool is_victim(const RankFailure& failure) {
  // NCCL's watchdog aborts the process.
  constexpr std::array signs = {
      "DistBackendError", "DistNetworkError", "DistStoreError", "gloo/", "NCCL",
      "by peer",          "pair closure",     "SIGABRT"};
  return std::ranges::any_of(
      signs, [&](const char* sign) { return failure.cause.find(sign) != std::string::npos; });
}

bool may_be_from_loading(const RankFailure& failure, const std::string& earlier) {
  const std::string& cause = failure.cause;
  const bool is_of_machine = cause.starts_with("hang") || cause == "SIGKILL" ||
                             cause.starts_with("OutOfMemory") || cause.find("CUDA") != cause.npos;
  // An inner launcher exits alike, whatever has happened.
  const bool repeats = cause == earlier && !failure.traceback.empty();
  return !is_of_machine && !is_victim(failure) && !repeats;
}

bool is_disk_full(const RankFailure& failure) {
  return failure.traceback.find("No space left on device") != std::string::npos ||
         failure.traceback.find("Disk quota exceeded") != std::string::npos;
}

RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects) {
  if (const auto own = std::ranges::find_if_not(failures, is_victim); own != failures.end())
    return *own;
  for (const RankFailure& failure : failures)
    if (suspects.contains(failure.rank)) return failure;
  if (!suspects.empty()) return {*suspects.begin(), "hang", failures.front().traceback};
  const auto aborted = std::ranges::find(failures, "SIGABRT", &RankFailure::cause);
  return aborted != failures.end() ? *aborted : failures.front();
}

bool Streak::is_hopeless_after(const std::string& cause, std::int64_t furthest_step) {
  if (std::exchange(step_, furthest_step) != furthest_step) kinds_.clear();
  // An exception's message may hold addresses or sizes that change.
  const std::string kind = cause.substr(0, cause.find(':'));
  kinds_.insert(kind);
  return length() >= GroupRestarts::kills_max ||
         (kind != "SIGKILL" && kinds_.count(kind) >= tries_alike_max);
}

}  // namespace teson::cluster::torchrun

#include "teson/torchrun/failures.h"

#include <algorithm>
#include <array>

namespace teson::cluster::torchrun {
namespace {

bool is_of_machine(const std::string& cause) {
  return cause.starts_with("hang") || cause.starts_with("SIGKILL") ||
         cause.starts_with("OutOfMemory") || cause.find("CUDA") != cause.npos;
}

}  // namespace

RankFailure RankFailure::read(JsonFields& fields, int node) {
  return {.rank = fields.whole<int>("rank"),
          .cause = fields.text("cause"),
          .traceback = fields.text("traceback"),
          .node = node,
          .is_scripts_status = fields.flag("is_scripts_status"),
          .has_script_ended = fields.flag("has_script_ended"),
          .is_crash = fields.flag("is_crash")};
}

bool is_victim(const RankFailure& failure) {
  // NCCL's watchdog aborts the process, which a shell reports as 134. torchft reports a lost
  // manager as a transport error.
  constexpr std::array signs = {"DistBackendError",
                                "DistNetworkError",
                                "DistStoreError",
                                "gloo/",
                                "NCCL",
                                "by peer",
                                "pair closure",
                                "SIGABRT",
                                "exit code 134",
                                "\"transport error\""};
  return std::ranges::any_of(
      signs, [&](const char* sign) { return failure.cause.find(sign) != std::string::npos; });
}

// A launcher exits with the same status whatever has happened, and so does a script under Hydra.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier, bool was_writing) {
  const std::string& cause = failure.cause;
  const bool is_own_status = (failure.has_script_ended || failure.is_crash) && !was_writing;
  const bool repeats = cause == earlier && (!failure.traceback.empty() || is_own_status);
  return !is_of_machine(cause) && !is_victim(failure) && !repeats;
}

bool is_own_exception(const RankFailure& failure) {
  return !failure.traceback.empty() && !is_of_machine(failure.cause) && !is_victim(failure);
}

bool is_own_failure(const RankFailure& failure) {
  return is_own_exception(failure) || failure.is_scripts_status ||
         failure.cause.starts_with("OutOfMemory") ||
         (failure.is_crash && !failure.has_script_ended && !is_victim(failure));
}

bool is_disk_full(const RankFailure& failure) {
  // torch.save reports a full disk as "unexpected pos".
  constexpr std::array signs = {"No space left on device", "Disk quota exceeded",
                                "unexpected pos "};
  return std::ranges::any_of(
      signs, [&](const char* sign) { return failure.traceback.find(sign) != std::string::npos; });
}

RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects,
                        std::optional<int> returned) {
  if (const auto own = std::ranges::find_if_not(failures, is_victim); own != failures.end())
    return *own;
  // An abort has no traceback, and may come from a rank's own teardown.
  if (returned && !failures.front().traceback.empty())
    return {*returned, "its script ended while other ranks still needed it"};
  for (const RankFailure& failure : failures)
    if (suspects.contains(failure.rank)) return failure;
  if (!suspects.empty()) return {*suspects.begin(), "hang", failures.front().traceback};
  const auto aborted = std::ranges::find(failures, "SIGABRT", &RankFailure::cause);
  return aborted != failures.end() ? *aborted : failures.front();
}

}  // namespace teson::cluster::torchrun

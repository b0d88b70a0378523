#include "teson/torchrun/failures.h"

#include <algorithm>
#include <array>

#include "teson/base/enum_value.h"

namespace teson::torchrun {
namespace {

bool is_crash(const RankFailure& failure) {
  return failure.kind == RankFailure::Kind::crash || failure.kind == RankFailure::Kind::oom_kill;
}

bool is_of_machine(const RankFailure& failure) {
  using enum RankFailure::Kind;
  return is_hang(failure) || is_kill(failure) || failure.kind == out_of_memory ||
         failure.kind == gpu_error;
}

}  // namespace

RankFailure RankFailure::read(JsonFields& fields, int node) {
  return {.rank = fields.whole<int>("rank"),
          .kind = enum_value<Kind>(fields.text("failure_kind")).value_or(Kind::exception),
          .cause = fields.text("cause"),
          .traceback = fields.text("traceback"),
          .node = node,
          .is_scripts_status = fields.flag("is_scripts_status"),
          .has_script_ended = fields.flag("has_script_ended")};
}

bool is_victim(const RankFailure& failure) {
  return failure.kind == RankFailure::Kind::collective || failure.kind == RankFailure::Kind::abort;
}

bool is_hang(const RankFailure& failure) {
  return failure.kind == RankFailure::Kind::hang || failure.kind == RankFailure::Kind::hang_of_all;
}

bool is_kill(const RankFailure& failure) {
  return failure.kind == RankFailure::Kind::kill || failure.kind == RankFailure::Kind::oom_kill;
}

// A launcher exits with the same status whatever has happened, and so does a script under Hydra.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier, bool was_writing) {
  const bool is_own_status = (failure.has_script_ended || is_crash(failure)) && !was_writing;
  const bool repeats = failure.cause == earlier && (!failure.traceback.empty() || is_own_status);
  return !is_of_machine(failure) && !is_victim(failure) && !repeats;
}

bool is_own_error(const RankFailure& failure) {
  using enum RankFailure::Kind;
  return failure.kind == exception || failure.kind == out_of_memory || failure.is_scripts_status;
}

// A GPU's error may be the script's as well, as an index beyond an embedding is.
bool is_own_failure(const RankFailure& failure) {
  return is_own_error(failure) || failure.kind == RankFailure::Kind::gpu_error ||
         (is_crash(failure) && !failure.has_script_ended);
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
  using Kind = RankFailure::Kind;
  if (const auto own = std::ranges::find_if_not(failures, is_victim); own != failures.end())
    return *own;
  // An abort has no traceback, and may come from a rank's own teardown.
  if (returned && !failures.front().traceback.empty())
    return {*returned, Kind::early_end, "its script ended while other ranks still needed it"};
  for (const RankFailure& failure : failures)
    if (suspects.contains(failure.rank)) return failure;
  if (!suspects.empty()) return {*suspects.begin(), Kind::hang, "hang", failures.front().traceback};
  const auto aborted = std::ranges::find(failures, Kind::abort, &RankFailure::kind);
  return aborted != failures.end() ? *aborted : failures.front();
}

}  // namespace teson::torchrun

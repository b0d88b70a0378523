#pragma once

#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/json.h"

namespace teson::cluster::torchrun {

/// The `cause` of a hang without a suspect. The `rank` of such a failure is meaningless.
inline constexpr std::string_view hang_of_all = "hang of all ranks";

struct RankFailure {
  int rank = 0;
  std::string cause;  ///< "SIGKILL", "exit code 3", "hang" or "ValueError: …"
  std::string traceback{};
  std::optional<int> node{};  ///< the node that reported the failure
  /// `cause` is an exit code that the script has chosen, and not a launcher or a shell around it.
  bool is_scripts_status = false;
  /// The script has come to its end, or has exited on purpose, even if a shell reports the status.
  bool has_script_ended = false;
  bool is_crash = false;  ///< by a signal such as SIGSEGV or SIGABRT, or by the OOM killer

  static RankFailure read(JsonFields& fields, int node);
};

/// Whether the failure may be a mere consequence of another rank's failure, such as an NCCL error,
/// and so says nothing about its own host.
bool is_victim(const RankFailure& failure);
/// Whether a damaged checkpoint could cause the failure. `earlier`: the cause of the last failure
/// during training. `was_writing`: the newest save was cut off in the middle of a file.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier, bool was_writing);
/// Whether the failure is an exception of the script, unrelated to a GPU or a collective.
bool is_own_exception(const RankFailure& failure);
/// Whether the failure is such an exception, a lack of memory, the script's own exit code, or a
/// crash before the script's end. An abort is none of these, since it may be NCCL's watchdog's.
bool is_own_failure(const RankFailure& failure);
bool is_disk_full(const RankFailure& failure);

/// Picks the root cause among `failures`, which are in order of arrival. A rank whose collective
/// has failed is a victim: of another failure, of a rank whose script has `returned` too early, or
/// else of a suspect's hang.
RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects,
                        std::optional<int> returned = {});

}  // namespace teson::cluster::torchrun

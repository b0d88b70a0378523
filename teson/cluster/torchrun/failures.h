#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

namespace teson::cluster::torchrun {

/// The `cause` of a hang without a suspect. The `rank` of such a failure is meaningless.
inline constexpr std::string_view hang_of_all = "hang of all ranks";

struct RankFailure {
  int rank = 0;
  std::string cause;  ///< "SIGKILL", "exit code 3", "hang" or "ValueError: …"
  std::string traceback{};
  std::optional<int> node{};  ///< the node that reported the failure
};

/// Whether the failure may be a mere consequence of another rank's failure, such as an NCCL error,
/// and so says nothing about its own host.
bool is_victim(const RankFailure& failure);
/// Whether a damaged checkpoint could cause the failure. `earlier`: the cause of the last failure
/// during training.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier);
/// Whether the failure is an exception of the script, unrelated to a GPU or a collective.
bool is_own_exception(const RankFailure& failure);
bool is_disk_full(const RankFailure& failure);

/// Picks the root cause among `failures`, which are in order of arrival. A rank whose collective
/// has failed is a victim: of another failure, of a rank whose script has `returned` too early, or
/// else of a suspect's hang.
RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects,
                        std::optional<int> returned = {});

/// Counts failures between which the job has reached no new step.
class Streak {
 public:
  /// Returns whether another attempt would fail in the same way.
  bool is_hopeless_after(const std::string& cause, std::int64_t furthest_step);
  int length() const { return static_cast<int>(kinds_.size()); }

 private:
  std::int64_t step_ = 0;
  std::multiset<std::string> kinds_;
};

/// What is known of a failed attempt.
struct FailedAttempt {
  RankFailure failure;
  std::string host{};  ///< the host that the failure points to; empty if any host may be the cause
  std::int64_t furthest_step = 0;  ///< the highest step reached in this session
  /// A longer hang limit, or a script without visible steps, may get further the next time.
  bool may_get_further = false;
  /// The script has exported its weights after its last step, and has no checkpoint to resume from.
  bool has_only_final_export = false;
};

/// Decides whether the job restarts after a failed attempt, and whether to avoid a host. Pure.
class RestartPolicy {
 public:
  struct Decision {
    std::string why_final{};  ///< why the run ends; empty if the job restarts
    /// The script is the likelier cause, so a spare is preferred, but the host gets no record.
    bool avoids_host = false;
  };

  explicit RestartPolicy(int restarts_max) : restarts_max_(restarts_max) {}

  Decision decide(const FailedAttempt& attempt);
  bool has_restarts_left() const { return restarts_ < restarts_max_; }

 private:
  const int restarts_max_;
  int restarts_ = 0;
  Streak streak_;
  std::multiset<std::string> failed_hosts_;
};

}  // namespace teson::cluster::torchrun

#pragma once

#include <csignal>
#include <deque>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/random.h"
#include "teson/cluster/torchrun/diagnosis.h"
#include "teson/cluster/torchrun/failures.h"
#include "teson/cluster/torchrun/fallback.h"
#include "teson/cluster/torchrun/options.h"
#include "teson/cluster/torchrun/pace.h"
#include "teson/cluster/torchrun/progress.h"
#include "teson/cluster/torchrun/save_requests.h"
#include "teson/cluster/torchrun/shared_job.h"
#include "teson/cluster/torchrun/snapshots.h"
#include "teson/cluster/torchrun/stalls.h"

namespace teson::cluster::torchrun {

/// Leads each life of one replica group, an attempt, from the start of its ranks to their end.
class GroupSupervisor {
 public:
  GroupSupervisor(SharedJob& job, int replica) : job_(job), replica_(replica) {}

  /// From a node of the group's present life.
  void on_message(int node, JsonFields& message);
  void tick(bool polls);
  /// To the ranks that handle this signal.
  void pass_on(int signal);
  /// Whether its ranks have been started, and some still run.
  bool runs() const;
  /// Whether they have also made a step.
  bool has_joined() const { return runs() && progress_->count() > 0; }
  std::int64_t step() const { return progress_->step(); }
  int world_size() const { return progress_->world_size(); }
  const Nodes& nodes() const { return nodes_; }

 private:
  using Message = nlohmann::ordered_json;
  enum class Check : std::uint8_t { none, before_restart, after_restart };
  struct Attempt {
    std::uint64_t instance = 0;
    std::map<int, int> node_of{};  ///< by rank, for those that have joined
    int processes = 0;             ///< that the nodes launch
    Instant began{};
    Choice choice{};
    std::deque<std::pair<Instant, Write>> waiting_writes{};
    SaveRequests save_requests{};
    std::optional<std::size_t> saves_before_leaving{};
    Stalls stalls{};
    std::map<int, std::string> stacks{};
    std::vector<RankFailure> failures{};
    std::optional<job::RunEnd> run_end{};  ///< if the run ends with this attempt
    std::string planned_end{};             ///< why it is restarted without a failure
    bool is_terminating = false;
    bool is_killed = false;
    bool may_be_slow = false;  ///< it was ended for a hang, by a limit that we chose
    bool has_clean_exits = true;
    bool has_eviction_notice = false;
    std::optional<RankFailure> first_failure{};  ///< once all nodes have ended
    int nodes_ended = 0;
    int nodes_settled = 0;
  };

  Group& group() const { return parts_.groups[replica_]; }
  int number(const char* name) const;
  std::string label() const;
  bool can_save() const { return attempt_.save_requests.are_possible(progress_->world_size()); }
  void warn_once(const std::string& text);

  void begin_attempt();
  void on_node_report(int node, NodeReport kind, JsonFields& message);
  void on_rank_report(int node, int rank, RankReport kind, JsonFields& message);
  void on_node_refusal(int node, const std::string& text);
  void prepare(int node);
  void start_ranks();
  void answer_writes();
  void judge();
  void settle(bool is_last);
  void request_save();
  void leave_if_asked();
  std::string reason_to_move() const;
  void advance_check();
  void poll();
  Duration cost_of_restart() const;
  void diagnose(const std::string& occasion);
  void on_step(bool is_first, double seconds);
  /// Without a failure, and so without counting against --max-restarts.
  void restart(std::string why);
  void refuse(std::string reason);
  void terminate(int signal = SIGTERM);
  void on_ranks_end();
  void decide();
  RankFailure first_failure() const;
  /// Whether a GPU or a link of any host could have caused it.
  bool has_hidden_cause() const;
  void on_failure();
  void on_attempt_end();

  SharedJob& job_;
  const int replica_;
  Parts& parts_ = job_.parts;
  const RunContext& run_ = parts_.context;
  const History& history_ = job_.progress.history;
  Fallback fallback_{job_.progress, /*inherits=*/replica_ == 0};
  Snapshots snapshots_{run_, job_.progress};
  /// Of the attempt; always set.
  std::optional<Progress> progress_{std::in_place, run_, job_.progress, replica_, false};
  const std::uint64_t session_ = entropy64();
  Nodes nodes_{job_, replica_};
  Attempt attempt_;
  std::optional<Diagnosis> diagnosis_;  ///< under way
  int attempts_ = 0;
  int restarts_ = 0;                       ///< after failures of ranks
  int size_ = run_.config.cluster.shards;  ///< the nodes of the last attempt
  std::int64_t furthest_step_ = 0;
  Streak streak_;
  std::vector<std::string> last_choice_;
  std::string last_training_failure_;
  HangLimit hang_limit_{hang_timeout(run_.config)};
  Slowdown slowdown_;
  bool saves_in_place_ = false;
  std::multiset<std::string> failed_hosts_;
  Check check_ = number("check") == 1 ? Check::before_restart : Check::none;
};

}  // namespace teson::cluster::torchrun

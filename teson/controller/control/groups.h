#pragma once

#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "teson/controller/control/group_restarts.h"
#include "teson/controller/control/replica_lifecycle.h"
#include "teson/controller/control/run_context.h"
#include "teson/controller/telemetry/stack_survey.h"

namespace teson::controller {

/// The present life of a replica group: one process or several, which live and die together.
struct Group {
  /// Its next processes are being spawned.
  struct Respawn {
    reliability::Action action{};
    Instant began{};
    std::vector<actor::ProcExit> exits;  ///< that were reported meanwhile
  };
  /// The earlier life of a group that moves: it trains on while the new one gets ready.
  struct Predecessor {
    std::uint64_t instance = 0;
    std::uint64_t incarnation = 0;  ///< of its processes
    int ended = 0;                  ///< so many of them
    bool may_end = false;           ///< the new one only waits for its place
    bool is_killed = false;         ///< for that
  };

  int replica = 0;
  ReplicaLifecycle life;
  std::optional<Predecessor> predecessor;
  std::optional<Respawn> respawn;
  std::uint64_t instance = 0;
  std::map<std::int32_t, job::ListeningReport> listening;  ///< by shard
  bool injected = false;                                   ///< a random fault has hit it
  bool is_slow = false;                                    ///< people were told
  bool is_added = false;                       ///< by Resizer, and it has not entered yet
  std::vector<std::uint64_t> leaves_state_to;  ///< as it was last told, if it is to leave
  bool has_left = false;
  bool is_replacement = false;  ///< it was started while others trained
  bool was_refused = false;     ///< by the lighthouse, as for another kind of device
  bool must_move = false;       ///< a group of `teson torchrun`, which chooses the moment itself

  bool is_training() const { return life.phase() == ReplicaLifecycle::Phase::training; }
  bool is_leaving() const { return !leaves_state_to.empty(); }
};

/// The replica groups of a session, vacant ones too. It carries out what their life cycles command.
class Groups {
 public:
  explicit Groups(const RunContext& run) : run_(run) {}

  Group& operator[](int replica) { return groups_[replica]; }
  auto begin() { return groups_.begin(); }
  auto end() { return groups_.end(); }
  int size() const { return static_cast<int>(groups_.size()); }
  Group* find(std::uint64_t instance);
  /// New groups are vacant if the first workers exist.
  void resize(int replicas);
  /// Of their failures.
  GroupRestarts& history() { return history_; }
  StackSurvey& stacks() { return stacks_; }

  /// Passes an event to a group's life cycle. Returns whether the group has ended with it.
  bool tell(Group& group, const ReplicaLifecycle::Event& event);
  /// Ends starts that hang, and processes that outlive their expulsion.
  void tick();
  /// Whether any process was there to get it.
  bool signal(const Group& group, int signal);
  void kill_all();
  void respawn(Group& group, reliability::Action action);
  void vacate(Group& group);
  /// Once all ranks of a group listen, each is told where; without a lighthouse, all groups' ranks.
  void on_listening(const job::ListeningReport& report);

  /// All workers of a replica, model-parallel ones included.
  int shards() const { return run_.shards(); }
  std::string host(const Group& group, int shard = 0) const {
    return run_.workers.host(group.replica, shard);
  }
  /// By shard; a vacant group's are empty strings.
  std::vector<std::string> hosts(const Group& group) const;
  /// How many are neither vacant nor leaving.
  int in_use() const;
  /// Whether any group has the state, besides this one.
  bool any_trains(const Group* besides = nullptr) const;
  reliability::Others others_that_train(const Group* besides = nullptr) const;
  /// Whether no worker lives, and none is being spawned.
  bool all_have_ended() const;
  Blame blame() const;

 private:
  const RunContext& run_;
  const bool has_trained_before_ = job::has_begun(run_.paths);
  std::deque<Group> groups_;
  GroupRestarts history_{run_.config, run_.hosts.count};
  StackSurvey stacks_{run_.journal.storage(), run_.paths.logs() / "stacks.txt"};
  std::optional<Duration> slowest_start_;  ///< in this session
  Instant last_tick_{};
};

}  // namespace teson::controller

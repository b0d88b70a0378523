#pragma once

#include <csignal>
#include <deque>
#include <filesystem>
#include <optional>
#include <string>
#include <utility>

#include "teson/base/random.h"
#include "teson/torchrun/attempt_log.h"
#include "teson/torchrun/diagnosis.h"
#include "teson/torchrun/failed_hosts.h"
#include "teson/torchrun/hang_watch.h"
#include "teson/torchrun/lifecycle.h"
#include "teson/torchrun/options.h"
#include "teson/torchrun/pace.h"
#include "teson/torchrun/rank_roster.h"
#include "teson/torchrun/restart_check.h"
#include "teson/torchrun/resumption.h"
#include "teson/torchrun/save_schedule.h"
#include "teson/torchrun/shared_job.h"
#include "teson/torchrun/teardown.h"

namespace teson::torchrun {

/// Supervises one replica group: leads each attempt (one start of all ranks) through the phases of
/// its Lifecycle. Passes the nodes' reports to Resumption, SaveSchedule, HangWatch and Teardown,
/// and carries out their decisions.
class GroupSupervisor {
 public:
  GroupSupervisor(SharedJob& job, int replica) : job_(job), replica_(replica) {}

  /// Handles a message from a node of the current attempt.
  void on_message(int node, JsonFields& message);
  void tick(bool polls);
  /// Forwards the signal to the ranks that have a handler for it.
  void pass_on(int signal);
  /// Whether the attempt's ranks have been started, and the attempt is not over yet.
  bool runs() const;
  /// Whether a stop must wait for the attempt: it runs, or has undone a save that must be put back.
  bool holds_up_stop() const;
  /// Whether the group runs and has made a step in this attempt.
  bool has_joined() const { return runs() && progress().count() > 0; }
  std::int64_t step() const { return progress().step(); }
  int world_size() const { return progress().world_size(); }
  const Nodes& nodes() const { return nodes_; }

 private:
  using Message = nlohmann::ordered_json;
  using Phase = Lifecycle::Phase;
  using Event = Lifecycle::Event;
  struct Attempt {
    std::uint64_t instance = 0;
    Lifecycle life{};
    Sequel sequel{};
    Instant began{};
    RankRoster ranks{};
    std::deque<std::pair<Instant, Write>> waiting_writes{};
    bool has_stop_notice = false;
    bool has_eviction_notice = false;
    Teardown teardown{};
    std::optional<RankFailure> first_failure{};  ///< the root cause, once all nodes have ended
  };

  Progress& progress() { return resumption_.progress(); }
  const Progress& progress() const { return resumption_.progress(); }
  Fallback& fallback() { return resumption_.fallback(); }
  Snapshots& snapshots() { return resumption_.snapshots(); }
  const Stalls& stalls() const { return hangs_.stalls(); }
  controller::Group& group() const { return parts_.groups[replica_]; }
  RankFailure first_failure() const { return attempt_.teardown.first_failure(stalls()); }
  bool has_hidden_cause() const { return attempt_.teardown.has_hidden_cause(stalls()); }

  void begin_attempt();
  void on_node_report(int node, NodeReport kind, JsonFields& message);
  void on_rank_report(int node, int rank, RankReport kind, JsonFields& message);
  void audit(int rank, JsonFields& message);
  void on_node_refusal(int node, const std::string& text);
  void on_store_failure(int status);
  void prepare(int node);
  void survey();
  void start_ranks(JsonFields& surveyed);
  void answer_writes();
  void check_resume(const Save* save = nullptr);
  void settle(bool is_last);
  void leave_if_asked();
  std::string reason_to_move() const;
  void advance_check();
  void poll();
  Duration cost_of_restart() const;
  bool can_test_hosts() const;
  /// After a failure that any host could have caused: a node whose host has failed a health check
  /// and can be replaced by a spare.
  std::optional<int> node_named_by_health_check() const;
  bool needs_host_tests() const;
  RestartTimer::Phase restart_phase() const;
  /// After a failure: ends the other ranks, and kills them as soon as none does any work.
  void hasten_teardown();
  void on_step(bool is_first, double seconds);
  /// If `sequel` is set, ends the attempt with SIGKILL, since a handler of SIGTERM might save a
  /// wrong state.
  void end_with(Sequel sequel);
  void refuse(std::string reason) { end_with({.run_end = {{.reason = std::move(reason)}}}); }
  void terminate(int signal = SIGTERM);
  void on_ranks_end();
  void decide();
  void check_resume_at_end(bool has_finished);
  /// Records the first failure, and returns its description.
  std::string blame();
  Outcome conclude(EndedAttempt attempt);
  void on_failure();
  void on_attempt_end();

  SharedJob& job_;
  const int replica_;
  controller::Parts& parts_ = job_.parts;
  const controller::RunContext& run_ = parts_.context;
  const Settings& settings_ = job_.progress.settings;
  const History& history_ = job_.progress.history;
  const std::uint64_t session_ = entropy64();
  Nodes nodes_{job_, replica_};
  Resumption resumption_{run_, job_.progress, nodes_, replica_};
  const std::string kept_ = std::filesystem::weakly_canonical(run_.paths.dir) / "kept";
  Attempt attempt_;
  std::optional<SaveSchedule> saves_{std::in_place, job_, nodes_, resumption_};  ///< always set
  std::optional<Diagnosis> diagnosis_;  ///< set while the hosts are tested
  int attempts_ = 0;
  int size_ = run_.config.cluster.shards;  ///< the last attempt's number of nodes
  AttemptLog log_{job_.progress};
  HangWatch hangs_{job_, nodes_, replica_};
  FailedHosts failed_hosts_{parts_};
  Slowdown slowdown_;
  bool saves_in_place_ = false;
  RestartCheck check_{settings_.checks_restart};
};

}  // namespace teson::torchrun

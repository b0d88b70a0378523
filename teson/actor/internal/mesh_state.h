#pragma once

// The insides of a ProcMesh.

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "teson/actor/internal/pending.h"
#include "teson/actor/internal/remote_proc.h"
#include "teson/actor/internal/runtime.h"
#include "teson/actor/proc_mesh.h"
#include "teson/actor/proc_options.h"
#include "teson/actor/region.h"
#include "teson/actor/shape.h"
#include "teson/base/thread.h"
#include "teson/net/loop.h"

namespace teson::actor::detail {

/// Where the processes of a mesh run.
struct Placement {
  /// As many ranks after one another on each; none: this host gets all.
  std::vector<std::shared_ptr<HostLink>> hosts;
  /// So many ranks after one another stay on one host.
  std::size_t together = 1;
  /// A host takes no more ranks than at the start, and any host that has joined takes those of a
  /// lost one.
  bool keeps_room = false;
};

class MeshState : public std::enable_shared_from_this<MeshState> {
 public:
  MeshState(Runtime& runtime, Shape shape, ProcOptions options, Placement placement);
  ~MeshState();

  const Shape& shape() const { return shape_; }
  static Result<ProcMesh> make(Runtime& runtime, const Shape& shape, ProcOptions options,
                               Placement placement);
  Result<void> start_all();
  /// Null if the rank is vacant.
  std::shared_ptr<RemoteProc> proc(std::size_t rank) const;
  /// Of the rank's present or last process; 0 if it has had none.
  std::uint64_t incarnation(std::size_t rank) const;
  Error vacant_error(std::size_t rank) const;

  Targets spawn(SpawnRequest request, std::string arguments);
  Result<void> wait_attached(Instant deadline, std::size_t count) const;
  /// `restarts`: the handler starts again what has ended.
  void on_failure(std::function<void(const ProcExit&)> handler, bool restarts = false);
  void supervise(Supervision supervision);
  Result<void> replace(std::size_t rank, std::size_t count);
  Result<void> move(std::size_t rank, std::size_t count);
  bool can_move(std::size_t rank, std::size_t count) const;
  void kill_left(std::size_t rank, std::size_t count);
  void vacate(std::size_t rank, std::size_t count);
  void set_room(std::size_t ranks) { room_ = ranks; }
  std::size_t free_places() const;
  void keep_standbys(const StandbyOptions& wanted);
  /// Ends all processes; from then on nothing of the runtime is used.
  void stop();

  struct Members {
    std::string name;
    Shape shape;
    std::vector<std::shared_ptr<RemoteProc>> procs;  ///< in the order of their ranks
  };
  /// Nothing once it is being stopped.
  std::optional<Members> members() const;

  BegunCall begin(const Targets& targets) const;
  /// To the rank that is alive and has the fewest calls unanswered; to any if none is alive.
  BegunCall begin_choice(const Targets& targets);
  Result<void> send_cast(const Targets& targets, const net::Payload& payload) const;

 private:
  /// What must be spawned again in a replacement.
  struct Recipe {
    SpawnRequest request;
    std::string arguments;
  };
  struct Supervisor;
  BegunCall begin_locked(const Targets& targets, const Region& region) const;
  std::size_t least_busy_locked(const Targets& targets) const;
  std::vector<std::shared_ptr<RemoteProc>> procs_locked(const Region& region) const;
  Error mesh_stopped() const;
  /// `aborted` after stop.
  Result<void> check_runs() const;
  /// Completes a start, and must be called once.
  using Finish = std::function<Result<std::shared_ptr<RemoteProc>>()>;
  /// Asks the agent of `host` for a process, without waiting. `host`: null for this one.
  Finish start(std::size_t rank, std::uint64_t incarnation, const std::shared_ptr<HostLink>& host);
  /// Living ranks by host.
  using Load = std::map<const HostLink*, std::size_t>;
  Load load() const;
  enum class Where : std::uint8_t {
    best,
    elsewhere,  ///< not where the rank is now, nor on a host that is avoided
  };
  /// A host for each of these ranks, null for this one.
  Result<std::vector<std::shared_ptr<HostLink>>> places_for(std::size_t first, std::size_t count,
                                                            Where where) const;
  /// One host for `count` ranks from `rank` on.
  Result<std::shared_ptr<HostLink>> host_for(std::size_t rank, std::size_t count, Load& load,
                                             Where where) const;
  /// Its actors are spawned there, too. The process that it takes the place of.
  std::shared_ptr<RemoteProc> put(std::size_t rank, std::shared_ptr<RemoteProc> proc);
  /// Ends those that still run, and lets go of all.
  void end_all(const std::vector<std::shared_ptr<RemoteProc>>& procs);
  /// Lets go of those of `left_` that have ended.
  void forget_left();
  Error in_rank(const Error& error, std::size_t rank) const;
  void wake() const;
  /// One that was replaced since.
  bool is_history(const ProcExit& exit) const;
  /// Supervision thread. `problem`: why the last try has failed.
  void restart(const ProcExit& exit, const std::shared_ptr<Supervisor>& supervisor,
               const std::string& problem = {});
  void ended(const ProcExit& exit);
  void tell(const ProcExit& exit);
  /// Under mutex_. Calls `function` on the supervision thread after a while; one function a key.
  void later_locked(std::size_t key, Duration delay, std::function<void()> function);
  /// A failure that nobody has asked to hear of for a while.
  void give_up_untold();
  static void send_recipe(RemoteProc& proc, const Recipe& recipe);

  Runtime& runtime_;
  const std::size_t first_ranks_;  ///< that start_all starts
  const Shape shape_;
  const ProcOptions options_;
  const Placement placement_;
  std::atomic<std::size_t> room_ = SIZE_MAX;  ///< ranks that a host takes

  mutable Mutex mutex_;
  mutable Condition changed_;
  std::vector<std::shared_ptr<RemoteProc>> procs_;              ///< by rank; null if it is vacant
  std::map<std::size_t, std::shared_ptr<RemoteProc>> vacated_;  ///< the last process of such a rank
  std::vector<std::shared_ptr<RemoteProc>> left_;               ///< by `move`, running on
  std::vector<Recipe> recipes_;
  std::function<void(const ProcExit&)> on_failure_;
  bool restarts_ = false;
  std::vector<ProcExit> untold_;  ///< failures before there was a handler
  std::map<std::size_t, net::Timer>
      delayed_;                  ///< restarts by rank; one more key for give_up_untold
  std::size_t next_choice_ = 0;  ///< the rank whose turn it is
  bool stopped_ = false;
  bool all_ended_ = false;  ///< stop has done its work
  Mutex replace_mutex_;     ///< one replacement at a time
};

}  // namespace teson::actor::detail

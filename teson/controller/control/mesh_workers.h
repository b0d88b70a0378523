#pragma once

#include <map>
#include <memory>
#include <optional>

#include "teson/actor/proc_mesh.h"
#include "teson/controller/control/hosts.h"
#include "teson/controller/control/workers.h"
#include "teson/controller/telemetry/stack_survey.h"
#include "teson/hosts/event_queue.h"
#include "teson/job/diagnostics.h"

namespace teson::controller {

/// Workers as a mesh of actor processes, on this host or on those that join.
class MeshWorkers final : public Workers {
 public:
  using OnRespawned = std::function<void(int replica, const Result<void>& result)>;

  /// All outlive it. `on_respawned` runs on the queue's thread.
  MeshWorkers(const job::Config& config, const job::RunFolder& folder,
              const hosts::HostsWanted& wanted, hosts::EventQueue& queue, OnRespawned on_respawned)
      : config_(config),
        folder_(folder),
        wanted_(wanted),
        queue_(queue),
        on_respawned_(std::move(on_respawned)) {}

  /// Before anything else.
  void open_system(actor::SystemOptions options) { system_.emplace(std::move(options)); }
  Result<void> open_hosts(const std::set<std::string>& excluded, Hosts::Events events);
  /// Spawns the first workers, which wait for `start`. Later there may be `slots_max` replicas.
  Result<void> spawn(std::optional<actor::HostMesh>& hosts, int replicas, std::size_t slots_max);
  /// For an elastic `teson torchrun`, before each spawn: its replica will have so many workers.
  void set_nodes(std::size_t nodes);
  /// After each step of a `replica`. A script gets its standbys once it has trained undisturbed for
  /// a while, or as soon as a replacement trains, since failures come in bursts.
  void keep_standbys(int replica);
  /// Ends all workers, and waits for those that are being spawned.
  void close();
  StackSurvey::Calls ask_for_stacks();

  actor::System& system() { return *system_; }
  Hosts* hosts() { return hosts_.get(); }  ///< null for this host alone
  actor::ProcMesh& mesh() { return *mesh_; }
  /// What `start` tells every worker.
  job::WorkerOrder& order() { return order_; }

  hosts::HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy) override {
    return hosts_ ? hosts_->census(is_unhealthy) : hosts::HostCensus();
  }
  std::vector<std::string> host_names() const override { return system_->host_names(); }
  void avoid_host(const std::string& host) override { system_->avoid_host(host); }
  void readmit_host(const std::string& host) override { system_->readmit_host(host); }
  void cordon_host(const std::string& host, bool on) override { system_->cordon_host(host, on); }
  bool start_deep_check(const std::string& host) override {
    return hosts_ && hosts_->start_deep_check(host);
  }
  void set_right() override {
    if (hosts_) hosts_->copies().set_right();
  }
  Duration copy_time() const override { return hosts_ ? hosts_->copies().copy_time() : Duration(); }
  bool exist() const override { return mesh_.has_value(); }
  std::string host(int replica, int shard) const override {
    return mesh_->host(rank(replica, shard));
  }
  std::uint64_t incarnation(int replica) const override {
    return mesh_->incarnation(rank(replica));
  }
  bool kill(int replica, int shard, int signal) override {
    return mesh_ && mesh_->kill(rank(replica, shard), signal);
  }
  void kill_left(int first_replica, int replicas) override {
    if (mesh_) mesh_->kill_left(rank(first_replica), rank(replicas));
  }
  bool can_move(int replica) const override { return mesh_->can_move(rank(replica), shards_); }
  void vacate(int replica) override { mesh_->vacate(rank(replica), shards_); }
  std::size_t free_places() const override { return mesh_ ? mesh_->free_places() : 0; }
  void set_ranks_per_host(int ranks) override { mesh_->set_ranks_per_host(ranks); }
  void respawn(int replica, bool moves) override;
  void start(int replica, std::uint64_t instance, bool others_train) override;
  void meet(std::optional<int> replica, const std::vector<job::GroupPlace>& places) override;
  void leave_at_boundary(int replica, const std::vector<std::uint64_t>& staying) override {
    (void)control_->at(rank(replica)).cast<&job::WorkerControl::leave_at_boundary>(staying);
  }
  void stop_at_boundary() override {
    if (control_) (void)control_->cast<&job::WorkerControl::stop_at_boundary>();
  }
  void checkpoint_now() override {
    if (control_) (void)control_->cast<&job::WorkerControl::checkpoint_now>();
  }
  /// Those that start later get it too.
  void profile(const job::ProfileOrder& order) {
    order_.profile = order;
    if (control_) (void)control_->cast<&job::WorkerControl::profile>(order);
  }

 private:
  std::size_t rank(int replica, int shard = 0) const { return replica * shards_ + shard; }

  const job::Config& config_;
  const job::RunFolder& folder_;
  const hosts::HostsWanted& wanted_;
  hosts::EventQueue& queue_;
  const OnRespawned on_respawned_;
  std::size_t shards_ = config_.cluster.workers_per_replica();
  bool is_elastic_ = false;
  std::optional<Duration> standby_delay_;  ///< none: no standbys
  std::optional<Instant> standbys_due_;
  std::string standby_settings_;           ///< made once, since that looks into the run folder
  std::optional<int> newest_replacement_;  ///< until its first step
  std::map<int, Thread> respawning_;       ///< by replica

  // In the order of their making.
  std::optional<actor::System> system_;
  std::unique_ptr<Hosts> hosts_;
  job::WorkerOrder order_;
  std::optional<actor::ProcMesh> mesh_;
  std::optional<actor::ActorMesh<job::WorkerControl>> control_;
  std::optional<actor::ActorMesh<job::Diagnostics>> stacks_;
};

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/actor/proc.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/job/replay_order.h"
#include "teson/job/run_folder.h"
#include "teson/train/recovery/links.h"
#include "teson/worker/control_actor.h"
#include "teson/worker/reports.h"
#include "teson/worker/spike_watch.h"
#include "teson/worker/start_reports.h"

namespace teson::worker {

/// What every rank has, whoever owns its loop: the controller's order, its links and its
/// checkpoints. The functions are in the order of their use, and belong to the loop's thread.
struct RankProcess {
  /// Attaches to the controller and waits for its order. `serve` may add actors. Returns an exit
  /// status if the process is to end instead.
  std::optional<int> attach(const std::function<void(actor::Proc&)>& serve = {});
  actor::Actor<job::RunObserver> observer() const { return proc->actor(order.observer); }
  /// Until a rank has joined the others, the controller alone can notice that it hangs.
  void tell_starting(bool has_joined, Duration pass = {}) const;

  /// Reads the configuration, listens, and meets the others of its group once all do.
  Result<void> open_links();
  Result<std::string> listen_address(std::string_view kind) const;
  void open_checkpoints();
  /// A collective of the group; also notes it in `origin` and `start`.
  Result<std::optional<checkpoint::Reader>> newest_checkpoint();

  /// `flip_bit`: see FaultInjector.
  Result<train::TrainerOptions> trainer_options(std::function<void(std::uint64_t key)> flip_bit);
  /// Says why the rank is about to end, unless it has done so.
  void tell_failure(const Error& error);

  std::unique_ptr<actor::Proc> proc;
  std::shared_ptr<ControlState> control = std::make_shared<ControlState>();
  job::WorkerOrder order;
  std::vector<job::GroupPlace> groups;
  job::RunPaths paths;
  job::Config config;
  std::optional<job::ReplayOrder> replay;
  std::string secret;
  Origin origin;
  train::StartingPoint start;
  std::unique_ptr<train::Links> links;
  checkpoint::SystemDisk own_disk;
  checkpoint::Disk* disk = &own_disk;
  std::unique_ptr<checkpoint::Store> store;
  std::unique_ptr<SpikeWatch> spikes;
  std::unique_ptr<checkpoint::AsyncWriter> writer;
  bool has_told_failure = false;
};

}  // namespace teson::worker

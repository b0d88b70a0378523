#include "teson/worker/rank.h"

#include <bit>
#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include <fmt/format.h>
#include <malloc.h>

#include "teson/actor/proc.h"
#include "teson/base/clock.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/base/world.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"
#include "teson/net/address.h"
#include "teson/quorum/rules.h"
#include "teson/train/recovery/donor.h"
#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/train/replica.h"
#include "teson/train/training_loop.h"
#include "teson/worker/evaluator.h"
#include "teson/worker/first_state.h"
#include "teson/worker/group_activity.h"
#include "teson/worker/rank_process.h"
#include "teson/worker/replay_loop.h"
#include "teson/worker/step_profiler.h"

namespace teson::worker {
namespace {

// Everything one rank is made of, in the order it is built.
struct Rank : RankProcess {
  ~Rank() { writer.reset(); }  // It may still read the replica's arrays.

  std::unique_ptr<train::Replica> replica;
  net::ChannelOptions catch_up;
  std::unique_ptr<train::Donor> donor;  ///< null with fixed membership, or with NCCL
  std::function<Duration()> work;
  Duration pass{};  ///< of its trial
};

// H_0 says which weights the history began with: two ranks that have other ones never train
// together.
Result<void> begin_history(Rank& rank) {
  TESON_TRY_VOID(load_first_state(rank.config, *rank.replica));
  TESON_TRY(rank.replica->state().chain, rank.replica->shard().weights_hash(rank.start.plan_hash));
  return {};
}

// Waiting for a GPU takes CPU time, which counts as progress in a starting worker. So a fabric that
// stalls without an error needs a deadline. The waiting thread may be stuck in the driver.
Result<train::LaneRunner::Trial> run_trial(Rank& rank) {
  const Duration known(rank.order.others_train ? rank.order.pass_ns : 0);
  if (!rank.replica->arrays().on_device() || rank.links->group().size() == 1)
    return rank.replica->lanes().trial(known);
  const Duration limit =
      quorum::Bounds{std::chrono::milliseconds(rank.config.cluster.heartbeat_ms)}.long_wait();
  const auto give_up = [limit] {
    log_error("device",
              "the first pass has not ended after {:.0f} s, so transfers between the GPUs may be "
              "stalled. NCCL_DEBUG=INFO logs their route; if the pass is only slow, {}",
              to_seconds(limit), quorum::timeout_advice);
    exit_at_once(1);
  };
  const net::Timer deadline = rank.proc->loop().after(limit, give_up);
  return rank.replica->lanes().trial(known);
}

Result<void> build(Rank& rank, const train::MakeEngine& make_engine) {
  TESON_TRY_VOID(rank.open_links());
  rank.catch_up = train::catch_up_channel(rank.config.run.name, rank.secret);
  // Ranks that share weights exchange what their engines need, which must be the same.
  const auto make_alike = [&](const job::Config& config,
                              std::size_t vocabulary) -> Result<std::unique_ptr<train::Engine>> {
    TESON_TRY(auto engine, make_engine(config, vocabulary));
    TESON_TRY_VOID(rank.links->compare_engines(engine->execution_class()));
    return engine;
  };
  TESON_TRY(rank.replica, train::Replica::create(rank.config, rank.order.prepared, make_alike,
                                                 rank.links->mesh()));
  TESON_TRY(const auto trial, run_trial(rank));
  rank.pass = trial.duration;
  // Large arrays of the beginning were freed between small things that stay.
  ::malloc_trim(0);
  const auto* corpus = rank.replica->samples().corpus();
  rank.start.plan_hash = hash64(rank.replica->engine().execution_class(),
                                hash64(corpus ? corpus->fingerprint() : "",
                                       mix({job::plan_hash(rank.config), trial.digest})));
  rank.open_checkpoints();
  for (const auto& entry : rank.replica->engine().whole_layout().entries)
    rank.origin.parameters += entry.is_averaged() ? 0 : entry.elements;
  rank.origin.execution_class = rank.replica->engine().execution_class();
  rank.start.has_state = !rank.order.others_train;
  if (rank.start.has_state) {
    TESON_TRY(const auto checkpoint, rank.newest_checkpoint());
    TESON_TRY_VOID(checkpoint ? train::load_checkpoint(*rank.replica, *checkpoint)
                              : begin_history(rank));
  }
  ::malloc_trim(0);  // a first model was read into it
  // The leader of several ranks shows no progress while it waits for the slowest one's lane.
  rank.start.work_ns = trial.duration.count() *
                       (rank.links->group().size() > 1 ? rank.config.batch.microbatches : 1);
  rank.start.step = rank.replica->state().step;
  rank.start.chain = rank.replica->state().chain;
  return {};
}

void flip_bit(train::Replica& replica, std::uint64_t key) {
  CounterRandom random({key});
  std::size_t elements = 0;
  for (const auto array : replica.state().arrays)
    elements += array.size();
  std::size_t place = random.below(elements);
  auto array = replica.state().arrays.begin();
  while (place >= array->size())
    place -= (array++)->size();
  float value = 0;
  replica.arrays().read(array->data() + place, {&value, 1});
  value = std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) ^ 1U << random.below(32));
  replica.arrays().write({&value, 1}, array->data() + place);
}

Result<void> join(Rank& rank, net::Loop& loop) {
  const int waves = rank.replica->waves();
  if (rank.order.lighthouse.empty()) return rank.links->join_fixed(rank.groups, waves, rank.start);
  TESON_TRY(const auto lighthouse, net::Address::parse(rank.order.lighthouse));
  const auto mode =
      rank.config.train.mode == job::Mode::elastic ? quorum::Mode::elastic : quorum::Mode::exact;
  // NCCL moves the whole state in the time of two all-reduces; following over TCP takes many steps.
  if (rank.replica->arrays().has_fabric())
    return rank.links->join_quorum(loop, lighthouse, mode, waves, rank.start);
  TESON_TRY(const auto text, rank.listen_address("state"));
  TESON_TRY(const auto address, net::Address::parse(text));
  TESON_TRY(rank.donor, train::Donor::listen(address, rank.catch_up, *rank.replica));
  return rank.links->join_quorum(loop, lighthouse, mode, waves, rank.start, rank.donor->address());
}

Result<void> start(Rank& rank, const train::MakeEngine& make_engine) {
  net::Loop& loop = rank.proc->loop();
  const StartReports reports(loop, rank.work, [&] { rank.tell_starting(false); });
  TESON_TRY_VOID(build(rank, make_engine));
  TESON_TRY_VOID(join(rank, loop));
  rank.tell_starting(true, rank.pass);
  return {};
}

Result<void> catching(const std::function<Result<void>()>& call) {
  try {
    return call();
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed, fmt::format("exception: {}", error.what()));
  }
}

Result<void> train(Rank& rank, const train::MakeEngine& make_engine) {
  ControlState& control = *rank.control;
  std::optional<StepProfiler> profiler;
  const auto take_profile = [&] {
    if (auto order = control.take_profile())
      profiler.emplace(*rank.proc, rank.order, std::move(*order));
  };
  take_profile();
  TESON_TRY_VOID(start(rank, make_engine));
  std::optional<ProgressRelay> relay;
  if (rank.replica->arrays().on_device())
    relay.emplace(rank.proc->loop(), rank.links->group(), rank.links->membership());
  TESON_TRY(auto options,
            rank.trainer_options([&rank](std::uint64_t key) { flip_bit(*rank.replica, key); }));
  options.donor = rank.donor.get();
  options.to_donors = rank.catch_up;
  options.begin_attempt = [&](std::int64_t step, int replicas) {
    take_profile();
    if (profiler) profiler->begin(step, replicas, rank.replica->arrays());
  };
  options.end_attempt = [&](bool is_complete) {
    if (profiler) profiler->end(is_complete);
  };
  train::Trainer trainer(*rank.replica, rank.links->membership(), std::move(options));
  control.begin(*rank.links);
  auto ended = catching([&] {
    if (!rank.replay) return train::run_training_loop(trainer, rank.replica->optimizer());
    return run_replay_loop(trainer, *rank.replica, rank.order.replica, rank.replay->step);
  });
  control.end();  // before the trainer goes
  if (ended || (control.stopping() && train::is_interruption(ended.error().kind))) return {};
  rank.tell_failure(ended.error());
  trainer.save_committed();
  return ended;
}

}  // namespace

int run_rank(const train::MakeEngine& make_engine, checkpoint::Disk* disk,
             const std::function<Duration()>& work) {
  Rank rank;
  const auto status = rank.attach([&make_engine](actor::Proc& proc) {
    proc.serve<job::Evaluator>(
        [&make_engine](const actor::ProcContext&, std::string run_dir, std::string prepared) {
          return evaluator(std::move(run_dir), std::move(prepared), make_engine);
        });
  });
  if (status) return *status;
  rank.work = work;
  if (disk != nullptr) rank.disk = disk;
  const auto ended = catching([&] { return train(rank, make_engine); });
  rank.control->end();
  if (!ended) {
    log_error("worker", "{}", ended.error().message);
    rank.tell_failure(ended.error());
    // Nothing of a failed rank is worth an orderly end.
    exit_at_once(1);
  }
  // Fixed membership ends by itself; leave when asked, so that reports are not cut off.
  rank.proc->wait();
  return 0;
}

}  // namespace teson::worker

#include "teson/worker/rank.h"

#include <bit>
#include <cstdint>
#include <cstdlib>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <malloc.h>

#include "teson/actor/proc.h"
#include "teson/base/clock.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"
#include "teson/job/control.h"
#include "teson/job/resources.h"
#include "teson/job/run_folder.h"
#include "teson/job/run_signals.h"
#include "teson/net/address.h"
#include "teson/net/own_host.h"
#include "teson/train/recovery/donor.h"
#include "teson/train/recovery/links.h"
#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/train/replica.h"
#include "teson/train/training_loop.h"
#include "teson/worker/control_actor.h"
#include "teson/worker/departure.h"
#include "teson/worker/evaluator.h"
#include "teson/worker/fault_injector.h"
#include "teson/worker/first_state.h"
#include "teson/worker/reports.h"
#include "teson/worker/stack.h"
#include "teson/worker/step_profiler.h"

namespace teson::worker {
namespace {

using Observer = actor::Actor<job::RunObserver>;

// Everything one rank is made of, in the order it is built.
struct Rank {
  job::WorkerOrder order;
  std::vector<job::GroupPlace> groups;
  job::RunPaths paths;
  job::Config config;
  Origin origin;
  train::StartingPoint start;
  std::unique_ptr<train::Links> links;
  std::unique_ptr<train::Replica> replica;
  net::ChannelOptions catch_up;
  std::unique_ptr<train::Donor> donor;  ///< null with fixed membership
  checkpoint::SystemDisk own_disk;
  checkpoint::Disk* disk = &own_disk;
  std::unique_ptr<checkpoint::Store> store;
  std::unique_ptr<checkpoint::AsyncWriter> writer;
  std::function<Duration()> work;
  Duration pass{};    ///< of its trial
  bool told = false;  ///< why it has failed
};

struct Newest {
  std::string path;  // empty: there is no checkpoint
  std::uint64_t incarnation = 0;
};

Result<Newest> find_newest_checkpoint(const Rank& rank, const Observer& observer) {
  TESON_TRY(const auto entries, rank.store->list());
  TESON_TRY(const auto newest, rank.store->newest_complete());
  for (const auto& skipped : newest.skipped) {
    log_warning("checkpoint", "passed over '{}': {}", skipped.path.string(), skipped.reason);
    (void)observer.cast<&job::RunObserver::checkpoint_damaged>(
        job::DamagedCheckpoint{skipped.path.string(), skipped.reason});
  }
  return Newest{newest.checkpoint ? newest.checkpoint->path().string() : "",
                entries.empty() ? 0 : entries.front().id.incarnation};
}

// The leader chooses: while a group starts, the others go on writing checkpoints.
Result<void> load_newest_checkpoint(Rank& rank, const Observer& observer) {
  const train::Group& group = rank.links->group();
  TESON_TRY(const auto newest,
            group.from_leader(group.leads() ? find_newest_checkpoint(rank, observer) : Newest{}));
  rank.start.incarnation = newest.incarnation;
  if (newest.path.empty()) return {};
  log_info("checkpoint", "resuming from '{}'", newest.path);
  const auto checkpoint = checkpoint::Reader::open(newest.path);
  // It was whole a moment ago: if it is gone, there is a newer one, which the next try will find.
  if (!checkpoint) return fail(ErrorKind::failed, checkpoint.error().message);
  TESON_TRY_VOID(train::load_checkpoint(*rank.replica, *checkpoint));
  rank.origin.checkpoint = newest.path;
  rank.origin.step = rank.replica->state().step;
  return {};
}

// H_0 says which weights the history began with: two ranks that have other ones never train
// together.
Result<void> begin_history(Rank& rank) {
  TESON_TRY_VOID(load_first_state(rank.config, *rank.replica));
  TESON_TRY(rank.replica->state().chain, rank.replica->shard().weights_hash(rank.start.plan_hash));
  return {};
}

// Within one host ranks talk over Unix sockets, whose names tell them apart. Between hosts each
// listens where its host reaches the controller.
Result<std::string> listen_address(const job::WorkerOrder& order, std::string_view kind) {
  if (!order.socket_folder.empty()) {
    return fmt::format("unix:{}/{}{}.{}-{:08x}", order.socket_folder, kind, order.replica,
                       order.shard, order.instance & 0xffffffff);
  }
  TESON_TRY(const auto controller, net::Address::parse(order.controller));
  TESON_TRY(auto host, net::own_host_towards(controller));
  TESON_TRY(const auto address, net::Address::tcp(std::move(host), 0, controller.encrypted()));
  return address.to_string();
}

// Listens, and meets the others once all do.
Result<void> open_links(Rank& rank, const Observer& observer, ControlState& control) {
  train::LinkOptions options{.job = rank.config.run.name,
                             .replica = rank.order.replica,
                             .shard = rank.order.shard,
                             .instance = rank.order.instance};
  // A job has at most so many ranks.
  options.expected_peers = static_cast<std::size_t>(rank.config.batch.lanes) *
                           static_cast<std::size_t>(rank.config.cluster.workers_per_lane());
  TESON_TRY(options.secret, job::read_secret(rank.paths.secret()));
  rank.catch_up = train::catch_up_channel(options.job, options.secret);
  TESON_TRY(options.data_address, listen_address(rank.order, "data"));
  if (rank.config.cluster.workers_per_replica() > 1) {
    TESON_TRY(options.group_address, listen_address(rank.order, "group"));
  }
  TESON_TRY(rank.links, train::Links::listen(std::move(options)));
  (void)observer.cast<&job::RunObserver::listening>(job::ListeningReport{
      rank.order.replica, rank.order.shard, rank.order.instance, rank.links->data_address(),
      rank.links->group_address(), World::current() == nullptr ? job::usable_cores() : 0});
  auto groups = control.wait_groups();
  if (!groups) return fail(ErrorKind::aborted, "asked to stop");
  rank.groups = std::move(*groups);
  return rank.links->meet(
      rank.groups.at(rank.order.lighthouse.empty() ? static_cast<std::size_t>(rank.order.replica)
                                                   : 0),
      rank.config.cluster);
}

// The ranks of a group write its checkpoints together.
checkpoint::WriteTeam writers_of(const train::Links& links) {
  const train::Group& group = links.writers();
  return {group.rank(), group.size(),
          [&group](const std::string& own) { return group.gather_texts(own); }};
}

Result<void> build(Rank& rank, const train::MakeEngine& make_engine, const Observer& observer,
                   ControlState& control) {
  rank.paths.dir = rank.order.run_dir;
  TESON_TRY(rank.config, job::load_config(rank.paths.config()));
  if (rank.order.bucket_mb) rank.config.cluster.bucket_mb = rank.order.bucket_mb;
  if (rank.order.prefetch_mb) rank.config.cluster.prefetch_mb = rank.order.prefetch_mb;
  TESON_TRY_VOID(open_links(rank, observer, control));
  // Ranks that share weights exchange what their engines need, which must be the same.
  const auto make_alike = [&](const job::Config& config,
                              std::size_t vocabulary) -> Result<std::unique_ptr<train::Engine>> {
    TESON_TRY(auto engine, make_engine(config, vocabulary));
    TESON_TRY_VOID(rank.links->compare_engines(engine->execution_class()));
    return engine;
  };
  TESON_TRY(rank.replica, train::Replica::create(rank.config, rank.order.prepared, make_alike,
                                                 rank.links->mesh()));
  TESON_TRY(const auto trial, rank.replica->lanes().trial(
                                  Duration(rank.order.others_train ? rank.order.pass_ns : 0)));
  rank.pass = trial.duration;
  // Large arrays of the beginning were freed between small things that stay.
  ::malloc_trim(0);
  const auto* corpus = rank.replica->samples().corpus();
  rank.start.plan_hash = hash64(rank.replica->engine().execution_class(),
                                hash64(corpus ? corpus->fingerprint() : "",
                                       mix({job::plan_hash(rank.config), trial.digest})));
  rank.store = std::make_unique<checkpoint::Store>(job::checkpoint_dir(rank.config), *rank.disk);
  rank.writer = std::make_unique<checkpoint::AsyncWriter>(
      *rank.store, static_cast<std::size_t>(rank.config.checkpoint.keep),
      [observer](const checkpoint::Outcome& outcome) { report_checkpoint(observer, outcome); },
      writers_of(*rank.links));
  for (const auto& entry : rank.replica->engine().whole_layout().entries)
    rank.origin.parameters += entry.is_averaged() ? 0 : entry.elements;
  rank.origin.execution_class = rank.replica->engine().execution_class();
  if (rank.links->group().leads()) {
    if (const auto cleaned = rank.store->clean_stale(); !cleaned)
      log_warning("checkpoint", "{}", cleaned.error().message);
  }
  rank.start.has_state = !rank.order.others_train;
  if (rank.start.has_state) {
    TESON_TRY_VOID(load_newest_checkpoint(rank, observer));
    if (rank.origin.checkpoint.empty()) TESON_TRY_VOID(begin_history(rank));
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
  TESON_TRY(const auto text, listen_address(rank.order, "state"));
  TESON_TRY(const auto address, net::Address::parse(text));
  TESON_TRY(rank.donor, train::Donor::listen(address, rank.catch_up, *rank.replica));
  return rank.links->join_quorum(loop, lighthouse, mode, waves, rank.start, rank.donor->address());
}

void tell_failure(Rank& rank, actor::Proc& proc, const Error& error) {
  if (std::exchange(rank.told, true)) return;
  if (error.kind == ErrorKind::disconnected) {
    // Another rank of the group has ended before, and its end tells why. The controller is about to
    // hear of it, and then ends this process, too.
    if (rank.config.cluster.workers_per_replica() > 1) sleep_for(std::chrono::milliseconds(500));
    return;
  }
  const auto observer = proc.actor(rank.order.observer).within(std::chrono::seconds(1));
  auto told = observer.call<&job::RunObserver::failed>(rank.order.replica, error);
  // The others go on at once: this is as good as a proof of death.
  if (rank.links) rank.links->close(false, error.message, std::chrono::milliseconds(200));
  (void)told.wait();
}

// Until it has joined the others, the controller alone can notice that it hangs.
Result<void> start(Rank& rank, const train::MakeEngine& make_engine, const Observer& observer,
                   net::Loop& loop, ControlState& control) {
  const auto tell = [&](bool has_joined, Duration pass) {
    (void)observer.cast<&job::RunObserver::starting>(job::StartReport{
        rank.order.replica, rank.order.shard, rank.order.instance, has_joined, pass.count()});
  };
  const StartReports reports(loop, rank.work, [&] { tell(false, {}); });
  TESON_TRY_VOID(build(rank, make_engine, observer, control));
  TESON_TRY_VOID(join(rank, loop));
  tell(true, rank.pass);
  return {};
}

Result<void> catching(const std::function<Result<void>()>& call) {
  try {
    return call();
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed, fmt::format("exception: {}", error.what()));
  }
}

Result<void> train(Rank& rank, const train::MakeEngine& make_engine, actor::Proc& proc,
                   ControlState& control) {
  const Observer observer = proc.actor(rank.order.observer);
  std::optional<StepProfiler> profiler;
  if (rank.order.profile) profiler.emplace(proc, rank.order);
  TESON_TRY_VOID(start(rank, make_engine, observer, proc.loop(), control));
  TESON_TRY(auto plan, job::parse_faults(rank.order.faults));
  train::TrainerOptions options;
  options.replica = rank.order.replica;
  options.checkpoints = rank.writer.get();
  options.donor = rank.donor.get();
  options.to_donors = rank.catch_up;
  options.connect = [&rank](const quorum::EpochRecord& record, int own_rank) {
    return rank.links->connect(record, own_rank);
  };
  options.events = report_to(observer, rank.order, rank.origin);
  const Departure departure{
      rank.order, rank.config.cluster.min_replicas, control, *rank.links, *rank.writer, observer};
  options.events.wants_to_leave = std::bind_front(&Departure::is_due, departure);
  options.events.may_leave = std::bind_front(&Departure::leave_if_asked, departure);
  options.events.following = options.events.may_leave;
  const FaultInjector injector(std::move(plan), rank.paths.faults(), rank.order.replica,
                               rank.order.socket_folder.empty(),
                               [&rank](std::uint64_t key) { flip_bit(*rank.replica, key); });
  options.inject = injector;
  options.miscomputes = [injector](std::int64_t step) { return injector.miscomputes(step); };
  if (profiler) {
    options.begin_attempt = [&](std::int64_t step, int replicas) {
      profiler->begin(step, replicas, rank.replica->arrays());
    };
    options.end_attempt = [&](bool is_complete) { profiler->end(is_complete); };
  }
  train::Trainer trainer(*rank.replica, rank.links->membership(), std::move(options));
  control.begin(trainer, *rank.links);
  auto ended =
      catching([&] { return train::run_training_loop(trainer, rank.replica->optimizer()); });
  control.end();  // before the trainer goes
  if (ended || (control.stopping() && train::is_interruption(ended.error().kind))) return {};
  tell_failure(rank, proc, ended.error());
  trainer.save_committed();
  return ended;
}

}  // namespace

int run_rank(const train::MakeEngine& make_engine, checkpoint::Disk* disk,
             const std::function<Duration()>& work) {
  job::leave_signals_to_controller();
  tell_stack_at_quit();
  log_start(fmt::format("worker {}", own_pid()),
            std::getenv("TESON_VERBOSE") ? LogLevel::info : LogLevel::warning);
  auto proc = actor::Proc::attach();
  if (!proc) {
    log_error("worker", "{}", proc.error().message);
    return 1;
  }
  const auto control = std::make_shared<ControlState>();
  (*proc)->serve<job::WorkerControl>(
      [control](const actor::ProcContext&) { return control_actor(control); });
  (*proc)->serve<job::Evaluator>(
      [&make_engine](const actor::ProcContext&, std::string run_dir, std::string prepared) {
        return evaluator(std::move(run_dir), std::move(prepared), make_engine);
      });
  (*proc)->on_stop([control](actor::StopReason) { control->stop(); });
  (*proc)->start();
  auto order = control->wait_order();
  if (!order) return 0;

  Rank rank;
  rank.order = std::move(*order);
  rank.work = work;
  if (disk != nullptr) rank.disk = disk;
  const auto ended = catching([&] { return train(rank, make_engine, **proc, *control); });
  control->end();
  if (!ended) {
    log_error("worker", "{}", ended.error().message);
    tell_failure(rank, **proc, ended.error());
    // Nothing of a failed rank is worth an orderly end.
    exit_at_once(1);
  }
  // Fixed membership ends by itself; leave when asked, so that reports are not cut off.
  (*proc)->wait();
  return 0;
}

}  // namespace teson::worker

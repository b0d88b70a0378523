#include "teson/worker/rank_process.h"

#include <chrono>
#include <csignal>
#include <cstdlib>
#include <map>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/log.h"
#include "teson/base/thread.h"
#include "teson/base/url.h"
#include "teson/base/world.h"
#include "teson/checkpoint/bucket.h"
#include "teson/checkpoint/files.h"
#include "teson/checkpoint/names.h"
#include "teson/job/diagnostics.h"
#include "teson/job/resources.h"
#include "teson/job/run_signals.h"
#include "teson/net/address.h"
#include "teson/net/own_host.h"
#include "teson/train/step/nondeterminism.h"
#include "teson/worker/departure.h"
#include "teson/worker/fault_injector.h"
#include "teson/worker/stack.h"

namespace teson::worker {
namespace {

using Observer = actor::Actor<job::RunObserver>;

struct Newest {
  std::string path;  // empty: there is no checkpoint
  std::uint64_t incarnation = 0;
  bool is_oldest = false;
};

Result<Newest> find_newest_checkpoint(const checkpoint::Store& store, const Observer& observer) {
  TESON_TRY(const auto entries, store.list());
  TESON_TRY(const auto newest, store.newest_complete({}, checkpoint::Verify::sizes));
  for (const auto& skipped : newest.skipped) {
    log_warning("checkpoint", "passed over '{}': {}", skipped.path.string(), skipped.reason);
    (void)observer.cast<&job::RunObserver::checkpoint_damaged>(
        job::DamagedCheckpoint{skipped.path.string(), skipped.reason});
  }
  const std::string path = newest.checkpoint ? newest.checkpoint->path().string() : "";
  if (entries.empty()) return Newest{path};
  return Newest{path, entries.front().id.incarnation, path == entries.back().path};
}

// A rank has found damage in its part. Its replica starts again, from the checkpoint before. The
// last one stays in place, since without it the run would begin from nothing.
Error pass_over(const checkpoint::Store& store, const Observer& observer, const Newest& damaged,
                const Error& error) {
  const std::filesystem::path path = damaged.path;
  if (checkpoint::list_folder(path).value_or(std::map<std::string, std::uint64_t>()).empty())
    return {ErrorKind::failed, fmt::format("'{}' was removed while it was read", damaged.path)};
  if (damaged.is_oldest) {
    return {ErrorKind::invalid, fmt::format("no checkpoint in '{}' is whole; {}; put back a copy, "
                                            "or begin from nothing with --start-anew",
                                            store.root().string(), error.message)};
  }
  // First, so that the controller hears of it even if this rank's peers end it.
  (void)observer.within(std::chrono::seconds(1))
      .call<&job::RunObserver::checkpoint_damaged>(
          job::DamagedCheckpoint{damaged.path, error.message})
      .wait();
  (void)store.set_aside(path);
  return {ErrorKind::failed, "its checkpoint is damaged: " + error.message};
}

// A run that resumes should find the records that lead to its checkpoint. And only
// the controller knows whether a bucket's prefix is still this run's.
Result<void> wait_for_records(const Observer& observer, std::uint64_t step) {
  using namespace std::chrono_literals;
  for (const Instant limit = now() + 120s; now() < limit; sleep_for(20ms)) {
    const auto covered =
        observer.within(5s)
            .call<&job::RunObserver::upload_records>(static_cast<std::int64_t>(step))
            .wait();
    if (covered == true) return {};
    if (!covered && covered.error().kind != ErrorKind::timed_out) return fail(covered.error());
  }
  return fail(ErrorKind::failed,
              "the controller does not answer, or cannot renew the run's lease on the bucket");
}

// The ranks of a group write its checkpoints together.
checkpoint::WriteTeam writers_of(const RankProcess& rank) {
  const train::Group& group = rank.links->writers();
  // On another host, a worker outlives its controller by some seconds.
  const bool asks = is_url(rank.config.checkpoint.dir) || !rank.order.controller.empty();
  const auto lock = rank.paths.lock();
  const std::string holder = read_file(lock).value_or("");
  return {group.rank(), group.size(),
          [&group](const std::string& own) { return group.gather_texts(own); },
          [=, observer = rank.observer()](std::uint64_t step) -> Result<void> {
            if (asks) TESON_TRY_VOID(wait_for_records(observer, step));
            // It may have stood still, with its controller, while another one took over.
            if (holder.empty() || read_file(lock).value_or(holder) == holder) return {};
            return fail(ErrorKind::aborted, "the run has another controller by now");
          }};
}

// The first hourly checkpoint comes early, since a worker may not live for an hour.
checkpoint::AsyncWriter::Annotate annotator(const job::Config& config, SpikeWatch& spikes) {
  using namespace std::chrono_literals;
  const bool has_hourly = config.checkpoint.interval == "auto" && config.checkpoint.keep > 1;
  return
      [&spikes, due = has_hourly ? now() + 10min : Instant::max()](checkpoint::Meta& meta) mutable {
        spikes.annotate(meta);
        if (now() < due) return;
        meta.counters[checkpoint::hourly_counter] = 1;
        due = now() + 1h;
      };
}

class OwnDiagnostics final : public job::Diagnostics {
 public:
  std::vector<std::string> stacks() override { return {main_thread_stack()}; }
  Result<void> probe_bucket(const std::string& url) override {
    Result<nlohmann::json> answer;
    // The bucket's child process ends with its thread.
    Thread("teson-probe", [&] { answer = checkpoint::ask_bucket("probe", url, {}); }).join();
    return answer.map([](const nlohmann::json&) {});
  }
};

}  // namespace

std::optional<int> RankProcess::attach(const std::function<void(actor::Proc&)>& serve) {
  job::leave_signals_to_controller();
  // A worker that hangs gets SIGQUIT, at which Python logs its stack.
  if (struct sigaction old{}; ::sigaction(SIGQUIT, nullptr, &old) == 0 && old.sa_handler == SIG_DFL)
    std::signal(SIGQUIT, SIG_IGN);
  log_start(fmt::format("worker {}", own_pid()),
            std::getenv("TESON_VERBOSE") ? LogLevel::info : LogLevel::warning);
  auto attached = actor::Proc::attach();
  if (!attached) {
    log_error("worker", "{}", attached.error().message);
    return 1;
  }
  proc = std::move(*attached);
  proc->serve<job::WorkerControl>(
      [state = control](const actor::ProcContext&) { return control_actor(state); });
  proc->serve<job::Diagnostics>(
      [](const actor::ProcContext&) { return std::make_unique<OwnDiagnostics>(); });
  if (serve) serve(*proc);
  proc->on_stop([state = control](actor::StopReason) { state->stop(); });
  proc->start();
  auto given = control->wait_order();
  if (!given) return 0;
  order = std::move(*given);
  return std::nullopt;
}

void RankProcess::tell_starting(bool has_joined, Duration pass) const {
  (void)observer().cast<&job::RunObserver::starting>(
      job::StartReport{order.replica, order.shard, order.instance, has_joined, pass.count()});
}

// Within one host ranks talk over Unix sockets, whose names tell them apart. Between hosts each
// listens where its host reaches the controller.
Result<std::string> RankProcess::listen_address(std::string_view kind) const {
  if (!order.socket_folder.empty()) {
    return fmt::format("unix:{}/{}{}.{}-{:08x}", order.socket_folder, kind, order.replica,
                       order.shard, order.instance & 0xffffffff);
  }
  TESON_TRY(const auto controller, net::Address::parse(order.controller));
  TESON_TRY(auto host, net::own_host_towards(controller));
  TESON_TRY(const auto address, net::Address::tcp(std::move(host), 0, controller.encrypted()));
  return address.to_string();
}

Result<void> RankProcess::open_links() {
  paths.dir = order.run_dir;
  TESON_TRY(config, job::load_config(paths.config()));
  replay = job::ReplayOrder::read(paths.dir);
  if (order.bucket_mb) config.cluster.bucket_mb = order.bucket_mb;
  if (order.prefetch_mb) config.cluster.prefetch_mb = order.prefetch_mb;
  train::LinkOptions options{.job = config.run.name,
                             .replica = order.replica,
                             .shard = order.shard,
                             .instance = order.instance};
  // A job has at most so many ranks.
  options.expected_peers = static_cast<std::size_t>(config.batch.lanes) *
                           static_cast<std::size_t>(config.cluster.workers_per_lane());
  TESON_TRY(secret, job::read_secret(paths.secret()));
  options.secret = secret;
  TESON_TRY(options.data_address, listen_address("data"));
  if (config.cluster.workers_per_replica() > 1) {
    TESON_TRY(options.group_address, listen_address("group"));
  }
  TESON_TRY(links, train::Links::listen(std::move(options)));
  (void)observer().cast<&job::RunObserver::listening>(job::ListeningReport{
      order.replica, order.shard, order.instance, links->data_address(), links->group_address(),
      World::current() == nullptr ? job::usable_cores() : 0});
  auto met = control->wait_groups();
  if (!met) return fail(ErrorKind::aborted, "asked to stop");
  groups = std::move(*met);
  return links->meet(
      groups.at(order.lighthouse.empty() ? static_cast<std::size_t>(order.replica) : 0),
      config.cluster);
}

void RankProcess::open_checkpoints() {
  store = std::make_unique<checkpoint::Store>(
      job::checkpoint_dir(config), *disk,
      checkpoint::Options{.keep_best = static_cast<std::size_t>(config.checkpoint.keep_best)});
  spikes = std::make_unique<SpikeWatch>(*store, paths.metrics());
  writer = std::make_unique<checkpoint::AsyncWriter>(
      *store, static_cast<std::size_t>(config.checkpoint.keep),
      [to = observer()](const checkpoint::Outcome& outcome) { report_checkpoint(to, outcome); },
      writers_of(*this), annotator(config, *spikes));
  if (!links->group().leads()) return;
  if (const auto cleaned = store->clean_stale(); !cleaned)
    log_warning("checkpoint", "{}", cleaned.error().message);
}

// The leader chooses: while a group starts, the others go on writing checkpoints.
Result<std::optional<checkpoint::Reader>> RankProcess::newest_checkpoint() {
  const auto chosen = [this](const std::string& path, checkpoint::Reader checkpoint) {
    origin.checkpoint = path;
    origin.step = static_cast<std::int64_t>(checkpoint.meta().step);
    return checkpoint;
  };
  if (replay && !replay->checkpoint.empty()) {
    TESON_TRY(auto checkpoint, checkpoint::Reader::open(replay->checkpoint));
    return chosen(replay->checkpoint, std::move(checkpoint));
  }
  const train::Group& group = links->group();
  TESON_TRY(
      const auto newest,
      group.from_leader(group.leads() ? find_newest_checkpoint(*store, observer()) : Newest{}));
  start.incarnation = newest.incarnation;
  if (newest.path.empty()) return std::nullopt;
  log_info("checkpoint", "resuming from '{}'", newest.path);
  auto checkpoint = checkpoint::Reader::open(newest.path);
  // It was there a moment ago: if it is gone, there is a newer one, which the next try will find.
  if (!checkpoint) return fail(ErrorKind::failed, checkpoint.error().message);
  checkpoint->on_damage(std::bind_front(pass_over, std::cref(*store), observer(), newest));
  return chosen(newest.path, std::move(*checkpoint));
}

Result<train::TrainerOptions> RankProcess::trainer_options(
    std::function<void(std::uint64_t key)> flip_bit) {
  TESON_TRY(auto plan, job::parse_faults(order.faults));
  train::TrainerOptions options;
  options.replica = order.replica;
  options.checkpoints = replay ? nullptr : writer.get();
  options.requests = control->requests();
  options.connect = [this](const quorum::EpochRecord& record, int rank) {
    return links->connect(record, rank);
  };
  options.events = report_to(observer(), order, origin);
  options.events.committed = [this, tell = options.events.committed](job::StepReport step) {
    step.nondeterministic_operator = train::nondeterministic_operator();
    tell(step);
    spikes->add(step.step);
  };
  const Departure departure{order,     config.cluster.min_replicas, *control, *links, *writer,
                            observer()};
  options.events.wants_to_leave = std::bind_front(&Departure::is_due, departure);
  options.events.may_leave = std::bind_front(&Departure::leave_if_asked, departure);
  options.events.following = options.events.may_leave;
  const FaultInjector injector(std::move(plan), paths.faults(), order.replica,
                               order.socket_folder.empty(), std::move(flip_bit));
  options.inject = injector;
  options.miscomputes = [injector](std::int64_t step) { return injector.miscomputes(step); };
  return options;
}

void RankProcess::tell_failure(const Error& error) {
  if (std::exchange(has_told_failure, true)) return;
  if (error.kind == ErrorKind::disconnected) {
    // Another rank of the group has ended before, and its end tells why. The controller is about to
    // hear of it, and then ends this process, too.
    if (config.cluster.workers_per_replica() > 1) sleep_for(std::chrono::milliseconds(500));
    return;
  }
  auto told = observer()
                  .within(std::chrono::seconds(1))
                  .call<&job::RunObserver::failed>(order.replica, error);
  // The others go on at once: this is as good as a proof of death.
  if (links) links->close(false, error.message, std::chrono::milliseconds(200));
  (void)told.wait();
}

}  // namespace teson::worker

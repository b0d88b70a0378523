#include "teson/controller/control/controller.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <utility>

#include <fmt/format.h>

#include "teson/actor/log_relay.h"
#include "teson/base/random.h"
#include "teson/controller/control/choose_workers.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/job/python_batches.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

// How often the live line is drawn when nothing happens.
constexpr Duration tick_interval = 200ms;
// The same when nothing is left but to wait for the last reports or validation loss.
constexpr Duration last_tick_interval = 10ms;

std::vector<HostLoad> host_loads(Groups& groups) {
  std::map<std::string, HostLoad> by_name;
  for (const Group& group : groups) {
    const auto hosts = groups.hosts(group);
    for (const std::string& host : hosts)
      ++by_name[host].workers;
    for (const auto& [shard, told] : group.listening)
      by_name[hosts[shard]].cores = std::max(by_name[hosts[shard]].cores, told.cores);
  }
  std::vector<HostLoad> loads;
  for (const auto& [host, load] : by_name)
    if (!host.empty()) loads.push_back(load);
  return loads;
}

}  // namespace

// Workers' reports arrive on an actor's thread; the controller's own thread deals with them.
class Controller::Observer final : public job::RunObserver {
 public:
  explicit Observer(Controller& controller) : controller_(controller) {}

  void step_committed(const job::StepReport& report) override {
    // The clock of another host may show any time.
    job::StepReport told = report;
    told.committed = now();
    post([told = std::move(told)](Controller& self) { self.on_committed(told); });
  }
  void checkpoint_ended(const job::CheckpointReport& report) override {
    post([=](Controller& self) { self.on_checkpoint(report); });
  }
  void saving(std::int64_t step) override {
    post([=](Controller& self) {
      self.run_.journal.saving(step);
      self.parts_.stalls.on_saving();
    });
  }
  void states_differ(const job::StateReport& report) override {
    post([=](Controller& self) { self.parts_.audits.on_states_differ(report); });
  }
  void audited(const job::AuditReport& report) override {
    post([=](Controller& self) { self.parts_.audits.on_audit(report); });
  }
  // The others have taken lanes of it, as far as that helps.
  void slow(const job::SlowReport& report) override {
    post([=](Controller& self) {
      Group& group = self.parts_.groups[report.replica];
      if (self.run_.is_ending || std::exchange(group.is_slow, true)) return;
      self.run_.journal.slow(report, self.parts_.groups.host(group));
    });
  }
  void checkpoint_damaged(const job::DamagedCheckpoint& report) override {
    post([=](Controller& self) {
      if (!self.damaged_.insert(report.path).second) return;
      self.run_.journal.warning(job::Topic::cost, pass_over(checkpoint_store(self.run_.config),
                                                            {report.path, report.reason}));
    });
  }
  void starting(const job::StartReport& report) override {
    post([=](Controller& self) {
      self.workers_.order().pass_ns = std::max(self.workers_.order().pass_ns, report.pass_ns);
      if (Group* const group = self.parts_.groups.find(report.instance))
        self.parts_.groups.tell(*group,
                                ReplicaLifecycle::Progress{report.shard, report.has_joined});
    });
  }
  void listening(const job::ListeningReport& report) override {
    post([=](Controller& self) {
      self.parts_.groups.on_listening(report);
      self.bucket_probes_.on_listening(report);
    });
  }
  void entered(const job::EnteredReport& report) override {
    post([=](Controller& self) { self.on_entered(report); });
  }
  void finished(const job::RunEnd& end) override {
    post([told = end](Controller& self) mutable {
      if (told.kind == job::EndKind::completed && !self.parts_.audits.accept_completion(told.step))
        return;
      if (told.kind == job::EndKind::failed && self.run_.journal.last_step_skipped())
        told.reason += way_back(self.run_.config);
      self.parts_.stops.on_finished(std::move(told));
    });
  }
  void failed(std::int32_t replica, const Error& error) override {
    post([=](Controller& self) {
      self.parts_.groups.tell(self.parts_.groups[replica], ReplicaLifecycle::Failed{error});
    });
  }
  void raised(std::int32_t replica, std::int64_t step, const std::string& cause) override {
    post([=](Controller& self) {
      self.workers_.order().save_step = step;
      self.parts_.restarter.exceptions().add(replica, step, cause);
    });
  }
  void left(std::int32_t replica, std::uint64_t instance, std::int64_t step) override {
    post([=](Controller& self) {
      self.parts_.resizer.on_left(self.parts_.groups[replica], instance, step);
    });
  }
  void printed(const job::PrintedLine& line) override {
    post([=](Controller& self) { self.run_.journal.printed(line); });
  }
  void served(const job::ServiceReport& report) override {
    post([=](Controller& self) { self.on_served(report); });
  }
  void evaluated(std::int64_t step, double loss) override {
    post([=](Controller& self) { self.run_.journal.evaluated(step, loss); });
  }
  Result<bool> upload_records(std::int64_t step) override {
    RunMirror* const mirror = controller_.options_.mirror;
    return mirror != nullptr ? mirror->covers(step) : true;
  }

 private:
  void post(std::function<void(Controller&)> function) {
    controller_.queue_.post(std::bind_front(std::move(function), std::ref(controller_)));
  }
  Controller& controller_;
};

Controller::Controller(const job::Config& config, job::RunFolder& folder,
                       const job::FaultPlan& faults, const hosts::HostsWanted& hosts,
                       RunJournal& journal, hosts::EventQueue& queue, ControllerOptions options)
    : folder_(folder),
      queue_(queue),
      options_(std::move(options)),
      workers_(config, folder, hosts, queue, std::bind_front(&Controller::on_respawned, this)),
      run_{config, folder.paths(), hosts, journal, workers_, options_.scheduler},
      injector_(run_, parts_.groups, faults) {
  parts_.groups.stacks().ask_with([this] { return workers_.ask_for_stacks(); });
  workers_.order().prepared = job::prepared_dir(config).string();
  workers_.order().faults = job::to_texts(faults);
  // Where other replicas survive a node, it takes a rarer failure to need a checkpoint.
  run_.failure_rate = {
      config.cluster.replicas > 1 ? 1 : hosts.count,
      job::read_event_records(run_.paths.events()).value_or(std::vector<job::EventRecord>()),
      now()};
  if (hosts.is_takeover) host_lost_at_ = now();
  if (options_.time_limit) parts_.stops.end_after(*options_.time_limit);
}

job::RunEnd Controller::run() {
  if (auto started = start(); !started) return {.reason = started.error().message};
  while (!parts_.stops.has_ended()) {
    queue_.run_until(next_deadline());
    if (!parts_.stops.has_ended()) tick();
  }
  finish();
  return parts_.stops.outcome();
}

Result<void> Controller::start() {
  actor::SystemOptions options;
  options.on_actor_failure = queue_.relay(&Controller::on_actor_failure, this);
  options.on_host_lost = queue_.relay([this](const std::string& why) {
    host_lost_at_ = now();
    if (!run_.is_ending) run_.journal.warning(job::Topic::cost, why);
  });
  options.launcher = options_.launcher ? options_.launcher : actor::relaying_launcher();
  options.host_heartbeat = run_.timeouts().ping();
  options.host_heartbeat_advice = fmt::format(" ({})", quorum::timeout_advice);
  workers_.open_system(std::move(options));
  parts_.resizer.restore_size(options_.check_size);
  serve_admin();
  if (run_.hosts.count > 0) {
    parts_.cordon.recall();
    TESON_TRY_VOID(workers_.open_hosts(
        parts_.cordon.remembered().names(),
        {.say = queue_.relay([this](const std::string& line) {
           run_.journal.warning(job::Topic::not_checked, line);
         }),
         .sick = queue_.relay(&Cordon::on_unhealthy, &parts_.cordon),
         .recovered = queue_.relay(&Cordon::on_recovered, &parts_.cordon),
         .rejected = queue_.relay(&HostSupply::on_rejected, &parts_.supply),
         .cancelled = queue_.relay(&Stops::on_allocation_cancelled, &parts_.stops),
         .failed_deep_check = queue_.relay(&Cordon::on_failed_deep_check, &parts_.cordon),
         .deep_check_ended = queue_.relay(&SuspectChecks::on_checked, &parts_.suspects)}));
  }
  actor::System& system = workers_.system();
  job::WorkerOrder& order = workers_.order();
  order.observer = system.host<job::RunObserver>("observer", std::make_unique<Observer>(*this));
  if (options_.profile)
    order.profile = profile_.emplace(run_.config, run_.paths, *options_.profile, system).order();
  if (job::has_validation(run_.config)) evaluation_.emplace(run_, workers_);
  if (options_.mirror != nullptr) options_.mirror->recorded(run_.journal.committed_before());
  if (run_.config.script.torchrun) {
    TESON_TRY(supervisor_, options_.open_supervisor(
                               parts_, workers_, queue_,
                               {.loaded = std::bind_front(&StepOrder::loaded, &step_order_),
                                .entered = std::bind_front(&Controller::on_entered, this),
                                .committed = std::bind_front(&Controller::on_committed, this),
                                .saved = std::bind_front(&Controller::on_checkpoint, this)}));
  }
  if (supervisor_ ? supervisor_->has_replica_groups() : run_.config.cluster.fault_tolerance)
    TESON_TRY_VOID(lighthouse_.start(system, workers_.hosts()));
  order.lighthouse = lighthouse_.address();
  return {};
}

// Without it the run goes on all the same.
void Controller::serve_admin() {
  const SizeEndpoint sizes{queue_,
                           std::bind_front(&Resizer::preview, &parts_.resizer),
                           std::bind_front(&Controller::resize, this),
                           options_.check_size,
                           parts_.groups.stacks(),
                           std::bind_front(&Controller::save, this),
                           std::bind_front(&Controller::profile, this)};
  const auto served = net::Address::unix_path(folder_.admin_socket().string())
                          .and_then([&](const net::Address& address) {
                            return workers_.system().serve_admin(address, sizes);
                          });
  if (!served)
    run_.journal.warning(job::Topic::cost,
                         "teson ps, trace, stacks, scale and drain will not find this run: " +
                             served.error().message);
}

// It does nothing while hosts are still joining.
Result<void> Controller::start_workers() {
  std::optional<actor::HostMesh> hosts;
  if (workers_.hosts()) {
    auto joined = workers_.hosts()->joined(parts_.resizer.first_nodes());
    // No node joins a SLURM job later. Elsewhere, a lost one may be restarted.
    if (!joined && run_.hosts.is_takeover &&
        (hosts::own_launcher().nodes() > 0 || now() > run_.began + 10min)) {
      const hosts::HostCensus census = parts_.cordon.census();
      if (!census.may_grow && census.admitted < parts_.resizer.first_nodes())
        return fail(ErrorKind::failed,
                    "the controller's node was lost, and no spare takes its place. Start the job "
                    "again to resume it");
    }
    // The program of a replicated actor says itself why it has no host to give.
    if (!joined && !run_.hosts.are_borrowed && hosts_notice_.failed("", now())) {
      const char* remedy = supervisor_ ? "--nnodes MIN:MAX" : "--min-nodes";
      if (supervisor_ && supervisor_->has_replica_groups()) remedy = "a smaller --replicas";
      const hosts::HostsWanted& wanted = run_.hosts;
      const bool is_node_0 =
          wanted.has_local_agent && !wanted.is_takeover && !wanted.replaces_first_node;
      const char* const hint = is_node_0 ? ". This launcher is node 0; if another one prints this "
                                           "too, check its --node-rank and its endpoint"
                                         : "";
      run_.journal.warning(job::Topic::cost, "{}. To begin with fewer, give {}{}",
                           joined.error().message, remedy, hint);
    }
    if (!joined) return {};
    hosts = std::move(*joined);
    // A worker of the last session may still be writing a doubtful checkpoint.
    const bool fears_orphans = parts_.audits.rolls_back() || run_.hosts.is_takeover;
    if (fears_orphans && now() < run_.began + run_.timeouts().orphans_end()) return {};
  }
  TESON_TRY_VOID(parts_.audits.finish_rollback());
  if (options_.choose_buckets) {
    const plan::BucketSizes sizes = std::exchange(options_.choose_buckets, {})(hosts);
    workers_.order().bucket_mb = sizes.bucket_mb;
    workers_.order().prefetch_mb = sizes.prefetch_mb;
  }
  const int nodes = hosts ? static_cast<int>(hosts->size()) : 0;
  if (run_.has_elastic_group()) {
    workers_.set_nodes(run_.elastic_nodes.emplace(nodes));
    parts_.groups.resize(0);  // it was made for all nodes
  }
  parts_.groups.resize(run_.has_elastic_group() ? 1 : parts_.scaling.first_replicas(nodes));
  parts_.supply.on_first_spawn(nodes);
  const Instant began = now();
  for (Group& group : parts_.groups)
    group.instance = entropy64();
  auto spawned = workers_.spawn(hosts, parts_.groups.size(), parts_.scaling.slots_max());
  if (!spawned && hosts && spawned.error().kind == ErrorKind::disconnected) {
    // A host is lost again: on with the next that joins.
    run_.journal.warning(job::Topic::cost, spawned.error().message);
    return {};
  }
  TESON_TRY_VOID(spawned);
  for (const Group& group : parts_.groups) {
    run_.journal.spawned(group.replica, began);
    workers_.start(group.replica, group.instance, /*others_train=*/false);
  }
  workers_.mesh().on_failure(queue_.relay(&Controller::on_worker_exit, this));
  return {};
}

Instant Controller::next_deadline() {
  Instant deadline = now() + tick_interval;
  if (supervisor_) deadline = std::min(deadline, supervisor_->deadline());
  if (parts_.audits.waits_for_spare()) return deadline;  // restarts are due, but held back
  for (const Group& group : parts_.groups)
    deadline = std::min(deadline, group.life.deadline());
  return std::min({deadline, run_.journal.next_tick().value_or(deadline),
                   lighthouse_.restart_at().value_or(deadline), parts_.stops.deadline(),
                   injector_.deadline()});
}

void Controller::tick() {
  const Instant now = teson::now();
  if (!workers_.exist()) {
    if (const auto started = start_workers(); !started)
      parts_.stops.end({.reason = started.error().message});
  }
  record(step_order_.release(now));
  lighthouse_.report_orphans();
  parts_.groups.tick();
  parts_.audits.look_for_spare();
  if (parts_.resizer.steer()) restart_due();
  parts_.supply.tick();
  bucket_probes_.tick();
  restart_due();
  parts_.migration.tick();
  if (supervisor_) supervisor_->tick();
  if (!parts_.stops.is_stopping()) injector_.inject_due();
  parts_.stops.limit_wait_for_quorum(lighthouse_.replicas_required());
  parts_.stops.look_at_limits();
  if (evaluation_ && parts_.cordon.under_check().empty())  // It might start on that host.
    (void)evaluation_->tick(/*training_goes_on=*/true);
  if (profile_ && profile_->is_due()) finish_profile();
  run_.journal.tick();
  if (options_.mirror != nullptr) tick_mirror();
  run_.is_folder_stalled = folder_watch_.tick();
  if (folder_watch_.is_in_place()) return parts_.stops.enforce_grace(now);
  parts_.stops.end_at_once(
      {.reason =
           fmt::format("'{}' was moved or removed while the run went on: start it again with the "
                       "folder's new place (--run-dir)",
                       run_.paths.dir.string())});
}

void Controller::tick_mirror() {
  const auto warning = options_.mirror->tick();
  if (!warning) return parts_.stops.end_at_once({.reason = warning.error().message});
  if (warning->empty()) return;
  run_.journal.warning(job::Topic::checkpoint_failed, *warning);
}

void Controller::restart_due() {
  const auto survivors = std::ranges::count_if(parts_.groups, &Group::is_training);
  if (parts_.stops.is_stopping() && !parts_.stops.has_ended() && job::is_script(run_.config) &&
      survivors > 0 && survivors < run_.config.cluster.min_replicas) {
    // Nobody is restarted any more, and the survivors must still get to their last checkpoint.
    lighthouse_.require_replicas(1);
    (void)lighthouse_.restart_if_due(teson::now());
    return;
  }
  if (parts_.stops.is_failing() || parts_.stops.has_ended() || parts_.audits.waits_for_spare())
    return;
  if (!parts_.stops.is_stopping()) lighthouse_.require_replicas(parts_.audits.replicas_needed());
  parts_.suspects.start_due(evaluation_ ? evaluation_->host() : "");
  const Instant now = teson::now();
  if (!lighthouse_.restart_at() && !parts_.restarter.any_is_due(now)) return;
  // Until the last worker is dead a doubtful checkpoint may still appear.
  if (parts_.audits.rolls_back() && !parts_.groups.all_have_ended()) return;
  if (const auto done = parts_.audits.finish_rollback(); !done)
    return parts_.stops.give_up(done.error().message);
  // A new process needs the folder of sockets. If that was removed, so was the lighthouse's socket:
  // it is started again too; living workers listen again by themselves.
  const auto remade = folder_.restore_sockets();
  if (!remade) return parts_.stops.give_up("starting a process again: " + remade.error().message);
  if (*remade) {
    run_.journal.warning(job::Topic::cost,
                         "the folder of sockets, '{}', was removed; it is made again",
                         folder_.socket_folder().string());
    serve_admin();
    lighthouse_.schedule_restart();
  }
  if (const auto restarted = lighthouse_.restart_if_due(now); !restarted)
    return parts_.stops.give_up("starting the lighthouse again: " + restarted.error().message);
  if (run_.has_elastic_group())
    workers_.set_nodes(run_.elastic_nodes.emplace(parts_.resizer.elastic_nodes()));
  parts_.restarter.respawn_due(now);
}

void Controller::finish() {
  run_.is_ending = true;
  const job::RunEnd& end = parts_.stops.outcome();
  // The replica that reports the end may have overtaken the reports of others.
  const Instant limit = now() + StepOrder::wait_max;
  while (end.step > 0 && !step_order_.has_reached(end.step) && now() < limit) {
    queue_.run_until(now() + last_tick_interval);
    record(step_order_.release(now()));
  }
  while (parts_.stops.waits_for_witness())
    queue_.run_until(now() + last_tick_interval);
  if (profile_) finish_profile();
  if (workers_.exist()) workers_.mesh().stop();
  if (run_.is_folder_stalled)
    run_.journal.warning(job::Topic::cost, "the last records wait for the run folder");
  if (workers_.hosts()) {
    workers_.hosts()->copies().wait();
    queue_.run_until(now());  // what is to be said of them
  }
  record(step_order_.release(Instant::max()));
  if (supervisor_) supervisor_->finish();
  if (workers_.exist()) (void)parts_.audits.finish_rollback();  // or else the next session does
  parts_.audits.warn_of_unaudited_end();
  parts_.stops.refuse_futile_requeue(parts_.audits.saved_before());
  parts_.cordon.settle(end.users_mistake);
  if (end.kind != job::EndKind::completed) return;
  // The workers have ended, so the last evaluation has the processors.
  console::RetryNotice notice;
  while (evaluation_ && evaluation_->tick(/*training_goes_on=*/false)) {
    if (notice.failed("", now()))
      run_.journal.warning(job::Topic::cost,
                           "measuring the last validation loss; Ctrl-C ends without it");
    queue_.run_until(now() + last_tick_interval);
  }
  if (evaluation_) evaluation_->finish();
}

void Controller::finish_profile() {
  const std::string tables = profile_->finish();
  if (profile_readers_.empty()) run_.journal.show(tables);
  for (const auto& reply : std::exchange(profile_readers_, {}))
    reply(tables);
  profile_.reset();
  workers_.order().profile.reset();
}

void Controller::record(const std::vector<job::StepReport>& reports) {
  for (const job::StepReport& report : reports)
    run_.journal.committed(report);
  if (options_.mirror != nullptr && !reports.empty())
    run_.journal.storage().post(
        std::bind_front(&RunMirror::recorded, options_.mirror, reports.back().step.step));
}

void Controller::on_signal(int signal) {
  if (supervisor_ && !run_.is_ending) supervisor_->on_signal(signal);
  if (signal == SIGUSR1 || signal == SIGUSR2) {
    run_.journal.checkpoint_wanted();
    return workers_.checkpoint_now();
  }
  if (signal == SIGINT) parts_.stops.forgo_witness();
  if (run_.is_ending) return evaluation_.reset();  // nothing else is waited for
  parts_.stops.on_signal(signal);
}

Result<JobSize> Controller::resize(const SizeRequest& request) {
  if (request.what == SizeRequest::What::size) return parts_.resizer.size();
  TESON_TRY_VOID(parts_.resizer.accept(request));
  if (parts_.resizer.steer()) restart_due();
  return parts_.resizer.size();
}

void Controller::save(SizeEndpoint::Reply reply) {
  checkpoint_requests_.add(run_.step, std::move(reply));
  if (!workers_.exist()) return;  // on_entered asks
  run_.journal.checkpoint_wanted();
  workers_.checkpoint_now();
}

void Controller::profile(SizeEndpoint::Reply reply) {
  if (supervisor_)
    return reply(fail(ErrorKind::invalid, "a script of `teson torchrun` needs its own profiler"));
  if (!run_.first_commit || run_.is_ending)
    return reply(fail(ErrorKind::invalid, "the run is not training; wait for its next step"));
  profile_readers_.push_back(std::move(reply));
  if (profile_) return;
  const auto steps = next_steps_to_profile(run_.step, step_seconds_);
  workers_.profile(profile_.emplace(run_.config, run_.paths, steps, workers_.system()).order());
}

void Controller::on_committed(const job::StepReport& report) {
  const job::StepRecord& step = report.step;
  record(step_order_.add(report));
  if (profile_) profile_->committed(step.step);
  if (run_.first_commit && report.incarnation > incarnation_ && !run_.journal.is_restart_planned())
    run_.failure_rate.add_failure();
  incarnation_ = std::max(incarnation_, report.incarnation);
  if (!run_.first_commit) on_first_commit();
  run_.step = std::max(run_.step, step.step);
  step_seconds_ = step.seconds;
  run_.lanes = std::max(run_.lanes, static_cast<int>(report.ledger.lanes.size()));
  parts_.supply.on_committed();
  if (!step.is_empty) parts_.audits.on_trained(step.step);
  if (!run_.is_folder_stalled) workers_.keep_standbys(report.replica);
  parts_.stops.budget().committed(step.step, step.seconds, report.committed);
  // A worker of `teson launch` would wait within its step, to write the checkpoint's witness.
  if (run_.is_folder_stalled && job::is_script(run_.config) && !supervisor_) return;
  const bool is_validating = evaluation_ && evaluation_->is_busy();
  if (checkpoint_timer_.committed(step.step, step.seconds, report.committed, is_validating))
    workers_.checkpoint_now();
}

// A replicated actor may go without a step for days, so this stands in for a commit.
void Controller::on_served(const job::ServiceReport& report) {
  if (run_.is_ending) return;
  run_.journal.served(report);
  parts_.groups.history().served(report);
  if (run_.is_folder_stalled) return;
  workers_.keep_standbys(report.replica);
  if (checkpoint_timer_.served(report, now())) workers_.checkpoint_now();
}

void Controller::on_first_commit() {
  run_.first_commit = now();
  parts_.stops.look_up_allocation_end();
  lighthouse_.on_first_commit();
  std::map<std::string, std::set<int>> replicas;
  for (const Group& group : parts_.groups) {
    for (const std::string& host : parts_.groups.hosts(group))
      if (!host.empty()) replicas[host].insert(group.replica);
  }
  for (const auto& [host, placed] : replicas)
    run_.journal.placed(host, placed);
  const auto warning =
      idle_cores_warning(run_.config, parts_.groups.in_use(), host_loads(parts_.groups));
  if (!warning.empty()) run_.journal.warning(job::Topic::cost, warning);
}

void Controller::on_checkpoint(job::CheckpointReport report) {
  if (!supervisor_) report.stall_seconds = checkpoint_timer_.stall_seconds();
  run_.journal.checkpoint(report);
  if (report.is_snapshot) return;
  const bool is_validated =
      checkpoint_timer_.ended(report.step, report.written, now(), workers_.copy_time());
  if (report.written) {
    parts_.stops.on_checkpoint_written(report.step);
    parts_.stalls.on_checkpoint_written();
    if (workers_.hosts() && recovery_policy(run_.config).owns_checkpoints)
      workers_.hosts()->copies().keep_twice(report.text);
    if (evaluation_) evaluation_->add(report.step, report.text, is_validated);
  }
  parts_.migration.on_checkpoint(report.written);
  checkpoint_requests_.ended(report);
  if (checkpoint_requests_.are_waiting() && report.written) workers_.checkpoint_now();
}

void Controller::on_entered(const job::EnteredReport& report) {
  run_.journal.model_built(report.parameters, report.execution_class);
  checkpoint_timer_.entered(report.parameters);
  if (checkpoint_requests_.are_waiting()) workers_.checkpoint_now();
  parts_.stops.budget().entered(report.parameters);
  step_order_.loaded(report.checkpoint_step);
  Group& group = parts_.groups[report.replica];
  if (report.instance != group.instance) return;  // it moves
  parts_.groups.history().entered(report.replica);
  if (group.life.entered_epoch() != 0) return;
  if (std::exchange(group.is_added, false)) run_.journal.joined(report.replica);
  parts_.groups.tell(group, ReplicaLifecycle::Entered{report.epoch});
  if (report.checkpoint.empty() || report.epoch == resumed_epoch_) return;
  // Somebody who was there before has the newer state: then this one only comes back.
  const bool is_first = std::ranges::all_of(parts_.groups, [&](const Group& other) {
    return other.life.entered_epoch() == 0 || other.life.entered_epoch() == report.epoch;
  });
  if (!is_first) return;
  resumed_epoch_ = report.epoch;
  parts_.audits.on_resumed(report.checkpoint_step);
  run_.journal.resumed(report.checkpoint_step, report.checkpoint);
}

void Controller::on_actor_failure(const actor::ActorFailure& failure) {
  if (run_.is_ending) return;
  const std::string text =
      fmt::format("actor '{}' of {} ended: {}", failure.name, failure.where, failure.error.message);
  // Without its observer the run would go on, and nobody would hear of its end. A worker without
  // its control actor trains on, but cannot be asked to stop.
  if (failure.proc == 0) return parts_.stops.end({.reason = text});
  // Such a worker never gets its order, and would wait forever.
  if (failure.name == "control" && failure.error.kind == ErrorKind::invalid) {
    return parts_.stops.give_up(text + ". Rebuild the worker program against this version of Tesón",
                                /*users_mistake=*/true);
  }
  run_.journal.warning(job::Topic::cost, text);
}

void Controller::on_worker_exit(const actor::ProcExit& exit) {
  if (parts_.stops.has_ended()) return parts_.stops.forgo_witness();
  Group& group =
      parts_.groups[static_cast<int>(exit.rank) / run_.config.cluster.workers_per_replica()];
  if (group.respawn) return group.respawn->exits.push_back(exit);
  if (const auto old = group.predecessor; old && exit.incarnation == old->incarnation) {
    if (const auto cause = parts_.migration.on_predecessor_exit(group, exit))
      lighthouse_.report_end(old->instance, *cause, exit);
    return;
  }
  // The death may be old news: a replaced process whose end is reported late.
  if (exit.incarnation != workers_.mesh().incarnation(exit.rank)) return;
  if (parts_.groups.tell(group, ReplicaLifecycle::Exited{exit})) on_group_end(group);
}

void Controller::on_group_end(Group& group) {
  if (group.has_left) {
    lighthouse_.report_end(group.instance, quorum::planned_leave, *group.life.exit());
    parts_.groups.vacate(group);
    return parts_.stops.end_if_nobody_lives();
  }
  const GroupEnd ended =
      parts_.restarter.describe_end(group, injector_.take_planned_fault(group.replica));
  lighthouse_.report_end(group.instance, group.life.cause(), ended.exit);
  if (!parts_.restarter.schedule(group, ended)) return;
  parts_.resizer.steer();  // the job may not want it back
  restart_due();
}

void Controller::on_respawned(int replica, const Result<void>& result) {
  Group& group = parts_.groups[replica];
  const Group::Respawn respawn = std::exchange(group.respawn, std::nullopt).value();
  if (parts_.stops.has_ended()) return;
  if (result) {
    parts_.restarter.on_respawned(group, respawn);
  } else if (respawn.action == reliability::Action::move) {
    parts_.migration.on_move_failed(group, result.error());
  } else {
    return parts_.restarter.on_not_respawned(group, result.error());
  }
  for (const actor::ProcExit& exit : respawn.exits)
    on_worker_exit(exit);
}

}  // namespace teson::controller

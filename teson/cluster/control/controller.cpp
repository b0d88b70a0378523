#include "teson/cluster/control/controller.h"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <ctime>
#include <utility>

#include <fmt/chrono.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/resume.h"
#include "teson/cluster/worker_program.h"
#include "teson/job/python_batches.h"
#include "teson/net/address.h"

namespace teson::cluster {
namespace {

using namespace std::chrono_literals;

// How often the live line is drawn when nothing happens.
constexpr Duration tick = 200ms;
// The same when nothing is left but to wait for the last validation loss.
constexpr Duration last_tick = 10ms;
constexpr std::size_t lighthouse_restarts_max = 20;
constexpr std::size_t lighthouse_crashes_at_start_max = 5;
// What a step frees the next one takes again: glibc keeps it, in huge pages, where it would give it
// back to the kernel and have it zeroed anew.
constexpr const char* keep_memory =
    "glibc.malloc.hugetlb=1:glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=1099511627776";

}  // namespace

// Workers' reports arrive on an actor's thread; the controller's own thread deals with them.
class Controller::Observer final : public job::RunObserver {
 public:
  explicit Observer(Controller& controller) : controller_(controller) {}

  void step_committed(const job::StepReport& report) override {
    // The clock of another host may show any time.
    job::StepReport told = report;
    told.committed = now();
    post([told = std::move(told)](Controller& controller) { controller.on_committed(told); });
  }
  void checkpoint_ended(const job::CheckpointReport& report) override {
    post([report](Controller& controller) { controller.on_checkpoint(report); });
  }
  void saving(std::int64_t step) override {
    post([step](Controller& controller) { controller.journal_.saving(step); });
  }
  void states_differ(const job::StateReport& report) override {
    post([report](Controller& controller) { controller.on_states_differ(report); });
  }
  void audited(const job::AuditReport& report) override {
    post([report](Controller& controller) { controller.on_audit(report); });
  }
  void slow(const job::SlowReport& report) override {
    post([report](Controller& controller) { controller.on_slow(report); });
  }
  void checkpoint_damaged(const job::DamagedCheckpoint& report) override {
    post([report](Controller& controller) {
      pass_over(controller.config_, controller.journal_, report.path, report.reason);
    });
  }
  void starting(const job::StartReport& report) override {
    post([report](Controller& controller) { controller.on_starting(report); });
  }
  void listening(const job::ListeningReport& report) override {
    post([report](Controller& controller) { controller.on_listening(report); });
  }
  void entered(const job::EnteredReport& report) override {
    post([report](Controller& controller) { controller.on_entered(report); });
  }
  void finished(const job::RunEnd& end) override {
    post([end](Controller& controller) {
      job::RunEnd told = end;
      if (end.kind == job::EndKind::failed && controller.journal_.last_step_skipped())
        told.reason += way_back(controller.config_);
      controller.end(std::move(told));
    });
  }
  void failed(std::int32_t replica, const Error& error) override {
    post([replica, error](Controller& controller) {
      controller.tell(static_cast<std::size_t>(replica), ReplicaLifecycle::Failed{error});
    });
  }
  void left(std::int32_t replica, std::uint64_t instance, std::int64_t step) override {
    post([=](Controller& controller) {
      controller.on_left(static_cast<std::size_t>(replica), instance, step);
    });
  }

 private:
  void post(std::function<void(Controller&)> function) {
    controller_.queue_.post([this, function = std::move(function)] { function(controller_); });
  }
  Controller& controller_;
};

Controller::Controller(const job::Config& config, job::RunFolder& folder,
                       const std::filesystem::path& prepared, const job::FaultPlan& faults,
                       const HostsWanted& hosts, RunJournal& journal, EventQueue& queue,
                       std::int64_t committed_before, Scheduler* scheduler)
    : config_(config),
      folder_(folder),
      prepared_(prepared),
      faults_(faults),
      hosts_wanted_(hosts),
      journal_(journal),
      queue_(queue),
      scheduler_(scheduler),
      committed_before_(committed_before),
      saved_before_(newest_checkpoint_step(config)),
      groups_(static_cast<std::size_t>(config.cluster.replicas), new_group()),
      bad_hosts_(folder.paths()),
      has_trained_before_(job::has_begun(folder.paths())),
      stop_budget_(config, scheduler != nullptr ? scheduler->notice() : Duration()),
      restarts_(config, hosts.count) {
  for (std::size_t replica = 0; replica < groups_.size(); ++replica)
    take_planned_fault(replica);
  recall_rollback();
}

Controller::Group Controller::new_group() const {
  return {.life = {config_.cluster.workers_per_replica(),
                   std::chrono::milliseconds(config_.cluster.heartbeat_ms)}};
}

void Controller::on_committed(const job::StepReport& report) {
  const job::StepRecord& step = report.step;
  record(step_order_.add(report));
  if (profile_) profile_->committed(step.step);
  if (!first_commit_) first_commit();
  stalled_since_.reset();
  furthest_step_ = std::max(furthest_step_, step.step);
  stop_budget_.committed(step.step, step.seconds, report.committed);
  if (checkpoint_timer_.committed(step.step, step.seconds, report.committed))
    (void)control_->cast<&job::WorkerControl::checkpoint_now>();
}

void Controller::record(const std::vector<job::StepReport>& reports) {
  for (const job::StepReport& report : reports)
    journal_.committed(report);
}

// The replica that reports the end may have overtaken the reports of others.
void Controller::record_last_steps() {
  const Instant limit = now() + StepOrder::wait_max;
  while (end_->step > 0 && !step_order_.has_reached(end_->step) && now() < limit) {
    queue_.run_until(now() + last_tick);
    record(step_order_.release(now()));
  }
}

void Controller::on_checkpoint(const job::CheckpointReport& report) {
  journal_.checkpoint(report);
  checkpoint_timer_.ended(report.step, report.written, now());
  const auto leaver = std::ranges::find_if(groups_, &Group::leaves_after_checkpoint);
  const bool leaves =
      leaver != groups_.end() && std::exchange(leaver->leaves_after_checkpoint, false);
  if (!report.written) return;
  stop_budget_.checkpoint_written(report.step, now());
  // After a slow last checkpoint, the workers still need time to exit.
  if (boundary_deadline_ && report.step >= furthest_step_) boundary_deadline_ = grace_end();
  warn_of_short_notice();
  if (hosts_) hosts_->checkpoint_written(report.text);
  if (evaluation_) evaluation_->add(report.step, report.text);
  if (!leaves || stop_requested_ || ending_) return;
  tell(static_cast<std::size_t>(leaver - groups_.begin()),
       ReplicaLifecycle::Dismissed{"it leaves an unhealthy host", /*is_planned=*/true});
  hosts_->set_right();  // a spare that shares no folder needs the checkpoint
}

Controller::~Controller() {
  // Workers first: the lighthouse must not take their end for a failure.
  ending_ = true;
  if (mesh_) mesh_->stop();
  for (auto& [replica, starting] : starting_)
    starting.thread.join();
  mesh_.reset();
  death_reporter_.reset();
  lighthouse_.reset();
}

job::RunEnd Controller::run() {
  if (auto started = start(); !started)
    return {.kind = job::EndKind::failed, .reason = started.error().message};
  while (!end_) {
    queue_.run_until(next_deadline());
    if (end_) break;
    const Instant now = teson::now();
    if (!mesh_) {
      // Hosts may still be joining.
      if (const auto started = start_workers(); !started) end({.reason = started.error().message});
    }
    record(step_order_.release(now));
    report_orphans();
    tick_groups();
    look_for_tie_breaker();
    steer_size();
    look_for_hosts();
    restart_due_groups();
    leave_sick_hosts();
    hand_over();
    inject_due_faults();
    look_at_time_limit();
    look_at_allocation_end();
    if (evaluation_) (void)evaluation_->tick(/*training_goes_on=*/true);
    if (profile_ && profile_->is_due()) finish_profile();
    journal_.tick();
    if (!folder_.is_in_place()) {
      end({.kind = job::EndKind::failed,
           .reason = fmt::format(
               "'{}' was moved or removed while the run went on: start it again with the "
               "folder's new place (--run-dir)",
               folder_.paths().dir.string())});
      kill_all_groups();
      break;
    }
    if (grace_is_over(now)) {
      kill_all_groups();
      end({.kind = job::EndKind::stopped,
           .reason = fmt::format(
               "{} within {:g} s (cluster.grace_seconds); the newest checkpoint is older",
               journal_.saving_step() ? fmt::format("the checkpoint of step {} was not written",
                                                    *journal_.saving_step())
                                      : "no step boundary came",
               to_seconds(grace_))});
    }
  }
  ending_ = true;
  record_last_steps();
  if (profile_) finish_profile();
  if (mesh_) mesh_->stop();
  if (hosts_) {
    hosts_->wait_for_copies();
    queue_.run_until(now());  // what is to be said of them
  }
  record(step_order_.release(Instant::max()));
  if (mesh_) (void)finish_rollback();  // or else the next session does
  warn_of_unaudited_end();
  refuse_futile_requeue();
  settle_bad_hosts();
  if (end_->kind == job::EndKind::completed) measure_last_weights();
  return *end_;
}

void Controller::finish_profile() {
  journal_.show(profile_->finish());
  profile_.reset();
}

// The workers have ended, so it has the processors.
void Controller::measure_last_weights() {
  console::RetryNotice notice;
  while (evaluation_ && evaluation_->tick(/*training_goes_on=*/false)) {
    if (notice.failed("", now()))
      journal_.warning("measuring the last validation loss; Ctrl-C ends without it");
    queue_.run_until(now() + last_tick);
  }
}

Result<void> Controller::start() {
  actor::SystemOptions options;
  options.on_actor_failure = [this](const actor::ActorFailure& failure) {
    queue_.post([this, failure] { on_actor_failure(failure); });
  };
  options.on_host_lost = [this](const std::string& why) {
    queue_.post([this, why] { on_host_lost(why); });
  };
  options.launcher = launcher_;
  system_ = std::make_unique<actor::System>(std::move(options));
  restore_size();
  serve_admin();
  if (hosts_wanted_.count > 0) {
    remember_sick_hosts();
    Hosts::Events events;
    events.say = [this](const std::string& line) {
      queue_.post([this, line] { journal_.warning(line); });
    };
    events.sick = [this](const std::string& host, const std::string& reason, bool is_order) {
      queue_.post([=, this] { on_sick_host(host, reason, is_order); });
    };
    events.rejected = [this](const std::string& host, const std::string& reason) {
      queue_.post([=, this] { on_rejected_host(host, reason); });
    };
    events.cancelled = [this] {
      queue_.post([this] {
        stops_for_allocation_end_ = false;
        stop_reason_.clear();
        end({.kind = job::EndKind::stopped,
             .reason = "the job of its machines was cancelled; the newest checkpoint counts"});
      });
    };
    TESON_TRY(hosts_, Hosts::open(*system_, hosts_wanted_, folder_, config_, bad_hosts_.names(),
                                  std::move(events)));
  }
  observer_ = system_->host<job::RunObserver>("observer", std::make_unique<Observer>(*this));
  if (profile_) profile_->serve(*system_);
  if (job::has_validation(config_))
    evaluation_.emplace(config_, folder_.paths(), prepared_, journal_, [this] {
      const bool needs_gpu = config_.train.device == job::DeviceKind::cuda;
      return (hosts_ ? hosts_->evaluation_host(needs_gpu) : std::nullopt)
          .value_or(actor::this_host(*system_));
    });
  if (config_.cluster.fault_tolerance) {
    lighthouse_address_ = config_.cluster.lighthouse;
    if (lighthouse_address_.empty()) TESON_TRY_VOID(start_lighthouse());
    TESON_TRY_VOID(start_death_reporter());
  }
  return {};
}

// Without it the run goes on all the same.
void Controller::serve_admin() {
  const SizeEndpoint sizes{queue_, [this](const SizeRequest& request) { return preview(request); },
                           [this](const SizeRequest& request) { return resize(request); },
                           size_check_};
  const auto served = net::Address::unix_path(folder_.admin_socket().string())
                          .and_then([&](const net::Address& address) {
                            return system_->serve_admin(address, sizes);
                          });
  if (!served) {
    journal_.warning(fmt::format("teson ps, trace, scale and drain will not find this run: {}",
                                 served.error().message));
  }
}

Result<void> Controller::start_death_reporter() {
  quorum::DeathReporterOptions agent;
  TESON_TRY(agent.lighthouse, net::Address::parse(lighthouse_address_));
  agent.job = config_.run.name;
  agent.secret = folder_.secret();
  agent.run = fmt::format("the run in '{}' (pid {} on host '{}', since {:%F %H:%M} UTC)",
                          folder_.paths().dir.string(), ::getpid(), host_name(),
                          fmt::gmtime(std::time(nullptr)));
  agent.on_event = [this](const quorum::Event& event) {
    queue_.post([this, event] { on_quorum_event(event); });
  };
  agent.on_record = [this](const quorum::RecordNews& news) {
    queue_.post([this, news] { on_record(news); });
  };
  agent.on_link = [this](bool up) {
    if (up) queue_.post([this] { on_lighthouse_reached(); });
  };
  agent.on_unreachable = [this](const Error& error) {
    queue_.post([this, error] { on_lighthouse_unreachable(error); });
  };
  agent.on_refused = [this](const Error& error) {
    queue_.post([this, error] { on_lighthouse_refused(error); });
  };
  death_reporter_ = std::make_unique<quorum::DeathReporter>(system_->loop(), std::move(agent));
  return {};
}

Result<void> Controller::start_lighthouse() {
  lighthouse_address_ = fmt::format("unix:{}/lighthouse", folder_.socket_folder().string());
  if (hosts_) {
    TESON_TRY(const auto address, hosts_->free_port());
    lighthouse_address_ = address.to_string();
  }
  actor::ProcOptions options;
  options.name = "lighthouse";
  options.program = program_folder() / "teson";
  options.arguments = [this](const actor::ProcPlace&) {
    return std::vector<std::string>{
        "--verbose",
        "lighthouse",
        "--job-bind",
        lighthouse_address_,
        "--job",
        config_.run.name,
        "--replicas",
        fmt::format("{}", std::max(replicas_in_use(), config_.cluster.min_replicas)),
        "--min-replicas",
        fmt::format("{}", config_.cluster.min_replicas),
        "--record",
        folder_.paths().lighthouse_record().string(),
        "--heartbeat-ms",
        fmt::format("{}", config_.cluster.heartbeat_ms)};
  };
  options.environment = [this](const actor::ProcPlace&) {
    return std::map<std::string, std::string>{{secret_variable, folder_.secret()}};
  };
  options.log_file = [this](const actor::ProcPlace&) { return folder_.paths().lighthouse_log(); };
  TESON_TRY(lighthouse_,
            actor::this_host(*system_).spawn_procs({{"lighthouse", 1}}, std::move(options)));
  lighthouse_budget_.emplace(crash_policy(lighthouse_crashes_at_start_max));
  lighthouse_->on_failure([this](const actor::ProcExit& exit) {
    queue_.post([this, exit] { on_lighthouse_exit(exit); });
  });
  return {};
}

void Controller::first_commit() {
  first_commit_ = now();
  if (const auto left = scheduler_ != nullptr ? scheduler_->time_left() : std::nullopt)
    allocation_end_ = now() + *left;
  lighthouse_budget_.emplace(crash_policy(lighthouse_restarts_max));
  std::map<std::string, std::set<int>> replicas;
  for (std::size_t rank = 0; rank < groups_.size() * shards(); ++rank)
    replicas[mesh_->host(rank)].insert(static_cast<int>(rank / shards()));
  replicas.erase("");  // vacant
  for (const auto& [host, placed] : replicas)
    journal_.placed(host, placed);
  warn_of_idle_cores();
}

void Controller::on_lighthouse_exit(const actor::ProcExit& exit) {
  if (ending_ || end_ || failure_) return;
  // Ending itself before it was of use, or for what only the user can mend, it would do so again.
  if (exit.exit_code == ExitStatus::user_error || (exit.exit_code > 0 && !first_commit_)) {
    std::string_view words;
    if (!exit.last_lines.empty()) words = exit.last_lines.back();
    if (words.starts_with("teson: ")) words.remove_prefix(words.find(' ') + 1);
    return give_up(words.empty() ? exit.describe("lighthouse") : std::string(words),
                   exit.exit_code == ExitStatus::user_error);
  }
  const auto delay = lighthouse_budget_->next(0);
  if (!delay) return give_up("the lighthouse ends again and again: " + exit.describe("lighthouse"));
  actor::ProcExit brief = exit;
  brief.last_lines.clear();  // they say how training goes
  journal_.warning(
      fmt::format("{}; training goes on, it is started again", brief.describe("lighthouse")));
  lighthouse_restart_at_ = now() + *delay;
}

Result<void> Controller::start_workers() {
  std::optional<actor::HostMesh> hosts;
  if (hosts_) {
    auto joined = hosts_->joined(first_nodes());
    if (!joined && hosts_notice_.failed("", now())) {
      journal_.warning(joined.error().message +
                       "; or begin with fewer (--nodes), the others may come later");
    }
    if (!joined) return {};
    hosts = std::move(*joined);
    // A worker of the last session may still be writing a doubtful checkpoint.
    if (clean_step_ && now() < began_ + orphans_end) return {};
  }
  TESON_TRY_VOID(finish_rollback());
  if (choose_buckets_) buckets_ = std::exchange(choose_buckets_, {})(hosts);
  TESON_TRY(WorkerProgram worker, worker_program(config_, program_folder(), profile_.has_value()));
  if (config_.train.device == job::DeviceKind::cuda)
    worker.environment.merge(nccl_environment(hosts_ ? &hosts_->address() : nullptr));
  if (!hosts_wanted_.interface.empty())
    worker.environment.emplace("NCCL_SOCKET_IFNAME", "=" + hosts_wanted_.interface);
  actor::ProcOptions options;
  options.name = "workers";
  options.program = worker.program;
  options.arguments = [worker](const actor::ProcPlace&) { return worker.arguments; };
  options.log_file = [this](const actor::ProcPlace& place) {
    return folder_.paths().worker_log(static_cast<int>(place.rank));
  };
  options.environment = [worker](const actor::ProcPlace& place) {
    std::map<std::string, std::string> environment = worker.environment;
    environment["TESON_WORKER_RANK"] = std::to_string(place.rank);
    if (std::getenv("GLIBC_TUNABLES") == nullptr)
      environment.emplace("GLIBC_TUNABLES", keep_memory);
    return environment;
  };
  options.rows_max = scaling_.slots_max();
  options.ranks_together = static_cast<std::size_t>(config_.cluster.tensor_parallel);
  const int nodes = hosts ? static_cast<int>(hosts->size()) : 0;
  groups_.resize(static_cast<std::size_t>(scaling_.first_replicas(nodes)), new_group());
  first_start_ = {static_cast<int>(groups_.size()), nodes};
  const Instant spawned = now();
  for (auto& group : groups_)
    group.instance = entropy64();
  const actor::Shape shape{{"replica", groups_.size()}, {"shard", shards()}};
  auto started = hosts ? hosts->spread_procs(shape, std::move(options))
                       : actor::this_host(*system_).spawn_procs(shape, std::move(options));
  if (!started && hosts && started.error().kind == ErrorKind::disconnected) {
    // A host is lost again: on with the next that joins.
    journal_.warning(started.error().message);
    return {};
  }
  TESON_TRY(mesh_, std::move(started));
  control_ = mesh_->spawn<job::WorkerControl>("control");
  for (int replica = 0; replica < std::ssize(groups_); ++replica) {
    journal_.spawned(replica, spawned);
    give_order(replica);
  }
  mesh_->on_failure(
      [this](const actor::ProcExit& exit) { queue_.post([this, exit] { on_worker_exit(exit); }); });
  return {};
}

void Controller::give_order(int replica) {
  job::WorkerOrder order;
  order.run_dir = folder_.paths().dir.string();
  order.prepared = prepared_.string();
  order.replica = replica;
  order.instance = groups_[static_cast<std::size_t>(replica)].instance;
  if (hosts_) {
    order.controller = hosts_->address().to_string();
  } else {
    order.socket_folder = folder_.socket_folder().string();
  }
  order.lighthouse = lighthouse_address_;
  order.faults = job::to_texts(faults_);
  order.observer = observer_;
  if (profile_) order.profile = profile_->order();
  order.bucket_mb = buckets_.bucket_mb;
  order.prefetch_mb = buckets_.prefetch_mb;
  order.others_train = any_trains(static_cast<std::size_t>(replica));
  order.pass_ns = slowest_pass_ns_;
  for (std::size_t shard = 0; shard < shards(); ++shard) {
    order.shard = static_cast<std::int32_t>(shard);
    // If it has ended already, its exit says why and what follows.
    (void)control_->at(static_cast<std::size_t>(replica) * shards() + shard)
        .cast<&job::WorkerControl::start>(order);
  }
}

Instant Controller::next_deadline() const {
  Instant deadline = now() + tick;
  if (audit_budget_.waits_for_spare()) return deadline;  // restarts are due, but held back
  for (const auto& group : groups_)
    deadline = std::min(deadline, group.life.deadline());
  if (const auto next = journal_.next_tick()) deadline = std::min(deadline, *next);
  if (lighthouse_restart_at_) deadline = std::min(deadline, *lighthouse_restart_at_);
  if (kill_deadline_) deadline = std::min(deadline, *kill_deadline_);
  if (time_limit_) deadline = std::min(deadline, *time_limit_);
  if (first_commit_) {
    for (std::size_t i = 0; i < faults_.random.size(); ++i) {
      const auto done = random_faults_done_.find(i);
      deadline = std::min(
          deadline, *first_commit_ + faults_.random[i].time_of(
                                         done == random_faults_done_.end() ? 0 : done->second));
    }
  }
  return deadline;
}

// A slow disk is no reason to lose the last checkpoint, unless whoever sent a signal counts the
// seconds.
bool Controller::grace_is_over(Instant now) const {
  const bool comes_to_no_boundary = boundary_deadline_ && !journal_.saving_step();
  return (kill_deadline_ && now >= *kill_deadline_) ||
         (comes_to_no_boundary && now >= *boundary_deadline_);
}

void Controller::end(job::RunEnd end) {
  if (end_) return;
  end_ = std::move(end);
  if (time_is_over_ && end_->kind == job::EndKind::stopped && end_->reason.empty())
    end_->reason = "the time that --time gave is over";
  if (end_->kind == job::EndKind::stopped && end_->reason.empty()) end_->reason = stop_reason_;
  if (!failure_ || end_->kind == job::EndKind::failed) return;
  end_->kind = job::EndKind::failed;
  end_->reason = failure_->reason;
  end_->users_mistake = failure_->users_mistake;
}

}  // namespace teson::cluster

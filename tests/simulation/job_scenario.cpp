#include "tests/simulation/job_scenario.h"

#include <algorithm>
#include <chrono>
#include <memory>
#include <string>
#include <utility>

#include <fmt/format.h>
#include <signal.h>

#include "teson/actor/host_agent.h"
#include "teson/actor/proc.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/controller/control/controller.h"
#include "teson/controller/storage/resume.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/hosts/health/machine_health.h"
#include "teson/hosts/host_files.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_folder.h"
#include "teson/sim/draw.h"
#include "teson/torchrun/supervisor.h"
#include "teson/worker/rank.h"
#include "tests/simulation/lighthouse_process.h"
#include "tests/simulation/run_checks.h"
#include "tests/simulation/small_config.h"
#include "tests/simulation/small_engine.h"
#include "tests/simulation/unusable_hosts.h"

namespace teson::simulation {
namespace {

using namespace std::chrono_literals;

const std::string secret(64, '5');

constexpr Duration pass_max = 20ms;
constexpr Duration slow_pass = 800ms;
constexpr Duration restart_max = 3s;
/// From the last fault to the end of the run, and from there to the end of its last process.
constexpr Duration finish_max = std::chrono::minutes(5);
constexpr Duration leave_max = 15s;

}  // namespace

JobScenario::JobScenario(sim::Scheduler& scheduler, std::uint64_t seed,
                         std::filesystem::path folder, int replicas, Workload workload,
                         bool hits_controllers)
    : scheduler_(scheduler),
      random_({seed, 1}),
      size_random_({seed, 0x5ca1e}),
      controllers_(*this, hits_controllers),
      resizing_(replicas > 0 || hits_controllers || seed % 3 != 1 ? Resizes::none
                : seed % 9 == 4                                   ? Resizes::alone
                                                                  : Resizes::with_strikes),
      folder_(std::move(folder)),
      is_large_(replicas > 0),
      coincidences_(*this, seed),
      hosts_(is_large_ || random_.below(2) == 0 ? 0 : 2 + static_cast<int>(random_.below(2))),
      spares_(hosts_ == 0 ? 0 : static_cast<int>(random_.below(3))),
      config_(make_config(random_, folder_, hosts_)),
      agents_(static_cast<std::size_t>(hosts_ + spares_ + 1)),
      disk_(random_) {
  const bool is_scripted = workload != Workload::trainer;
  if (!hits_controllers && workload != Workload::replicated_actor) coincidences_.plan(is_scripted);
  if (hits_controllers || coincidences_.is_planned()) {
    if (is_scripted) script_.emplace(random_, config_, hosts_, workload, /*is_brief=*/true);
    return;
  }
  if (!is_large_ && BlockingFabric::is_in(seed)) slow_.fabric.emplace(seed);
  if (!slow_.fabric) is_large_ ? enlarge(replicas) : plan_audits(seed);
  if (!is_large_ && !miscomputing_) slow_.draw_step(seed);
  // wait_for_verdict neither starts another session nor is made for long times.
  if (is_scripted) script_.emplace(random_, config_, hosts_, workload, miscomputing_.has_value());
  if (script_ && !miscomputing_ && resizing_ == Resizes::none && !slow_.step)
    script_->draw_flaw(seed, config_);
}

void JobScenario::run() {
  const std::string workers = config_.model.python;
  const std::string lighthouse = hosts::program_folder() / "teson";
  cluster_.emplace(scheduler_, sim::ClusterOptions{},
                   sim::Cluster::Programs{{"controller", [this] { run_controller(); }},
                                          {"agent", [this] { run_agent(); }},
                                          {workers, [this] { run_worker(); }},
                                          {lighthouse, [this] {
                                             lighthouses_.insert(scheduler_.process().number);
                                             run_lighthouse(
                                                 scheduler_.process(),
                                                 std::bind_front(&JobScenario::tell, this));
                                           }}});
  Thread resizer;
  if (resizing_ != Resizes::none) resizer = Thread("resizer", [this] { resize_at_random(); });
  const bool spins = script_ && script_->spins();
  if (controllers_.are_struck()) controllers_.disturb();
  if (resizing_ != Resizes::alone && !spins && !controllers_.are_struck())
    is_large_ ? count_traffic() : disturb();
  heal();
  may_fail_ |= slow_.may_end_run(hanging_.size());
  const Instant limit = now() + finish_max + slow_.long_waits(hanging_.size(), spins) +
                        (script_ ? 3 * ScriptedJob::hang : Duration());
  while (!end_ && now() < limit) {
    keep_going();
    undrain_if_needed();
    sleep_for(100ms);
  }
  if (resizer.joinable()) resizer.join();
  if (!end_) return fault("the run does not come to its end");
  sleep_for(leave_max);
  for (const int process : cluster_->living()) {
    if (std::find(agents_.begin(), agents_.end(), process) == agents_.end())
      fault(fmt::format("process {} is left", process));
  }
  // With several strikes one may hide another, and what comes late may not matter any more.
  if (hosts_ > 0 || strikes_ > 1 || sessions_ > 1 || now() < struck_ + leave_max + 1s)
    expected_.failures.reset();
  expected_.replacements_fail = script_ && script_->loses_state();
  if (resizes_ > 0) check_resizes();
  if (const auto text = slow_.check(config_);
      text && strikes_ + resizes_ == 0 && broken_hosts_.empty())
    fault(*text);
  if (slow_.step || spins || (script_ && script_->pause_seems_a_hang())) {
    expected_.all_work = false;
    expected_.failures.reset();
  }
  if (slow_.fabric) {
    for (std::string& text : slow_.fabric->check(config_, expected_, strikes_ + resizes_ > 0))
      fault(std::move(text));
  }
  for (std::string& text : script_ ? check_script_run(config_, *end_, expected_, *script_)
                                   : check_run(config_, *end_, expected_))
    fault(std::move(text));
  cluster_.reset();
}

// What `teson train` does, without what it says to people.
job::RunEnd JobScenario::run_session() {
  const auto failed = [](const Error& error) { return job::RunEnd{.reason = error.message}; };
  if (sessions_ > 1 && random_.below(2) == 0) choose_mesh(random_, config_, hosts_);
  const job::Config config = config_;
  std::optional<controller::Lease> lease;
  const bool is_takeover = controllers_.begin_session(lease);
  auto folder =
      job::RunFolder::open(config.run.dir, config, {.secret = secret, .socket_base = folder_});
  if (!folder) return failed(folder.error());
  const job::FaultPlan none;
  auto journal = controller::RunJournal::open(folder->paths(), config, none);
  if (!journal) return failed(journal.error());
  if (const auto checked = controller::check_checkpoints(config, **journal, {}); !checked)
    return failed(checked.error());
  (*journal)->started(folder->existed() ? "resumed" : "new");
  const hosts::HostsWanted hosts{
      .count = hosts_, .listen = controllers_.address(), .is_takeover = is_takeover};
  hosts::EventQueue queue;
  controllers_.guard(lease, queue);
  job::RunEnd end;
  {
    controller::Controller controller(
        config, *folder, none, hosts, **journal, queue,
        {.open_supervisor = torchrun::open_supervisor, .launcher = cluster_->launcher()});
    tell_controller_ = [&](int signal) {
      queue.post([&controller, signal] { controller.on_signal(signal); });
    };
    resize_run_ = [&](const controller::SizeRequest& request) {
      queue.post([this, &controller, request] {
        const auto size = controller.resize(request);
        tell(fmt::format("{}: {}", to_json(request), size ? "accepted" : size.error().message));
        if (size) drained_ = size->drained;
      });
    };
    end = controller.run();
    tell_controller_ = {};
    resize_run_ = {};
  }
  lease.reset();
  job::Summary summary;
  if (const auto written = (*journal)->finish(end, summary); !written)
    tell("the summary: " + written.error().message);
  return end;
}

void JobScenario::run_controller() {
  ++sessions_;
  const job::RunEnd end = run_session();
  tell(fmt::format("the session ends: {} {}", to_string(end.kind), end.reason));
  if (scheduler_.process().number != controller_) fault("a deposed controller writes its summary");
  if (end.kind == job::EndKind::completed) end_ = end;
  // A script goes on once it is no longer told where to stop.
  if (script_ && end.step >= config_.train.steps) config_.train.steps = job::steps_unknown;
  if (script_ && script_->fix_bug(config_, end.reason)) return;
  if (end.kind == job::EndKind::failed && !may_fail_ && !lacks_replacement(drained_) &&
      !are_too_many_struck(config_, broken_hosts_, hosts_, spares_))
    fault("a session fails: " + end.reason);
}

void JobScenario::run_worker() {
  workers_.insert(scheduler_.process().number);
  coincidences_.delay_latecomer();
  if (script_) return run_script_worker();
  const auto make_engine = [this](const job::Config&,
                                  std::size_t) -> Result<std::unique_ptr<train::Engine>> {
    const auto broken = broken_hosts_.find(scheduler_.process().host);
    if (broken != broken_hosts_.end() && broken->second) return fail(ErrorKind::invalid, "no GPU");
    return small_engine(
        [this](std::uint64_t steps, std::uint64_t lane) {
          slow_.delay(steps, lane);
          compute(steps);
        },
        [this](std::uint64_t steps) { return miscomputes(steps); },
        slow_.fabric ? slow_.fabric->backend() : nullptr);
  };
  Duration& work = work_[scheduler_.process().number];
  exit_at_once(worker::run_rank(make_engine, &disk_, [&work] { return work; }));
}

void JobScenario::run_script_worker() {
  const int self = scheduler_.process().number;
  worker::ScriptRank rank(&disk_, [this, self] { return work_[self]; });
  const auto broken = broken_hosts_.find(scheduler_.process().host);
  if (broken != broken_hosts_.end() && broken->second) rank.exit({ErrorKind::invalid, "no GPU"});
  script_->delay_start();
  for (int trial = 0; trial < trials_of_start; ++trial)
    compute(0);
  const auto work = [this, self, &rank](std::size_t item) {
    slow_.delay(static_cast<std::uint64_t>(rank.step() - rank.empty_steps()), item);
    while (hanging_.erase(self) > 0)
      sleep_for(ScriptedJob::hang);
    compute(1);
  };
  script_->run(rank, {self, work, [this](std::uint64_t steps) { return miscomputes(steps); },
                      [this] { passed_.notify_all(); }, work_[self],
                      slow_.fabric ? &*slow_.fabric : nullptr});
}

void JobScenario::run_agent() {
  const auto look = [this, host = scheduler_.process().host] {
    return health_findings(sick_hosts_.contains(host));
  };
  const std::atomic<bool> leaves = false;
  const auto server = actor::HostServer::start(
      {.address = *net::Address::parse(controllers_.address()),
       .secret = secret,
       .serve =
           [look, &leaves](actor::Proc& proc) {
             proc.serve<hosts::HostFiles>(
                 [](const actor::ProcContext&) { return std::make_unique<hosts::OwnFiles>(); });
             proc.serve<hosts::MachineHealth>([&proc, &leaves, look](const actor::ProcContext&) {
               return std::make_unique<hosts::OwnHealth>(proc, leaves, look);
             });
           },
       .launcher = cluster_->launcher()});
  if (!server) exit_at_once(1);
  Latch never;
  never.wait();
}

void JobScenario::compute(std::uint64_t steps) {
  const int self = scheduler_.process().number;
  if (broken_hosts_.contains(scheduler_.process().host)) exit_at_once(3);
  if (hanging_.contains(self)) {
    Latch never;
    never.wait();
  }
  const Duration pass = slow_.workers.contains(self) ? slow_pass : sim::draw(random_, pass_max);
  sleep_for(pass);
  work_[self] += pass;
  ++passes_;
  if (steps == 0) ++trials_;
  passed_.notify_all();
}

void JobScenario::keep_going() {
  const auto lives = [&](int process) {
    const auto living = cluster_->living();
    return std::find(living.begin(), living.end(), process) != living.end();
  };
  for (std::size_t host = 1; host < agents_.size(); ++host) {
    if (!lives(agents_[host])) agents_[host] = cluster_->start(static_cast<int>(host), "agent");
  }
  if (end_ || lives(controller_)) {
    next_controller_ = now() + sim::draw(random_, restart_max);
  } else if (now() >= next_controller_) {
    controller_ = cluster_->start(0, "controller");
    controller_stands_still_ = false;
    tell_controller_ = {};
    resize_run_ = {};
  }
}

std::string JobScenario::summary() const {
  const auto& wanted = config_.cluster;
  const std::int64_t steps = script_ ? script_->steps() : config_.train.steps;
  return fmt::format(
      "{} hosts, {} broken, {} miscomputing, {} x {} ranks, {} steps, {} strikes, {} resizes, {} "
      "sessions{}",
      hosts_, broken_hosts_.size(), miscomputing_ ? 1 : 0, wanted.replicas, wanted.shards, steps,
      strikes_, resizes_, sessions_, script_ && script_->has_had_bug() ? ", a bug" : "");
}

void JobScenario::tell(const std::string& line) {
  story_ += fmt::format("{:9.4f} {}\n", to_seconds(now().time_since_epoch()) - 3600, line);
}

}  // namespace teson::simulation

#include "tests/simulation/torchrun_job.h"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <memory>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/actor/host_agent.h"
#include "teson/actor/proc.h"
#include "teson/base/enum_name.h"
#include "teson/base/world.h"
#include "teson/controller/control/controller.h"
#include "teson/hosts/health/machine_health.h"
#include "teson/hosts/host_files.h"
#include "teson/hosts/programs.h"
#include "teson/sim/draw.h"
#include "teson/torchrun/links.h"
#include "teson/torchrun/supervisor.h"

namespace teson::simulation {
namespace {

using namespace std::chrono_literals;
using torchrun::NodeLink;
using torchrun::NodeObserver;

constexpr auto rendezvous_address = "tcp:host0:7000";
constexpr std::int64_t steps_per_save = 5;

std::string rendezvous_secret() {
  return fmt::format("{:064}", 7);
}

// Only one thread of a simulation runs at a time.
struct NodeInbox {
  std::optional<job::WorkerOrder> order;
  std::optional<actor::ActorRef<NodeObserver>> observer;
  std::vector<std::string> lines;
};

struct InboxLink final : NodeLink {
  explicit InboxLink(NodeInbox& own) : inbox(own) {}
  void tell(const std::string& line) override { inbox.lines.push_back(line); }
  NodeInbox& inbox;
};

struct InboxControl final : job::WorkerControl {
  explicit InboxControl(NodeInbox& own) : inbox(own) {}
  Result<void> start(const job::WorkerOrder& order) override {
    inbox.order = order;
    return {};
  }
  void checkpoint_now() override {}
  void meet(const std::vector<job::GroupPlace>&) override {}
  void stop_at_boundary() override {}
  void leave_at_boundary(const std::vector<std::uint64_t>&) override {}
  NodeInbox& inbox;
};

}  // namespace

class TorchrunJob::Node {
 public:
  explicit Node(TorchrunJob& job) : job_(job) {}

  void run() {
    auto attached = actor::Proc::attach();
    if (!attached) exit_at_once(1);
    proc_ = std::move(*attached);
    proc_->serve<job::WorkerControl>(
        [this](const actor::ProcContext&) { return std::make_unique<InboxControl>(inbox_); });
    proc_->serve<NodeLink>([this](const actor::ProcContext&, actor::ActorRef<NodeObserver> ref) {
      inbox_.observer = ref;
      return std::make_unique<InboxLink>(inbox_);
    });
    proc_->start();
    for (bool has_greeted = false; !proc_->stopping();) {
      sleep_for(100ms + sim::draw(job_.random_, 100ms));
      if (inbox_.order && inbox_.observer && !std::exchange(has_greeted, true))
        send({{"kind", "hello"}});
      for (const std::string& line : std::exchange(inbox_.lines, {}))
        obey(nlohmann::json::parse(line));
      if (attempt_ != nullptr && now() >= stored_at_) store_snapshot();
      if (attempt_ != nullptr && now() >= busy_until_) train();
    }
  }

 private:
  void send(const nlohmann::json& message) {
    (void)proc_->actor(*inbox_.observer)
        .cast<&NodeObserver::heard>(inbox_.order->instance, inbox_.order->shard, message.dump());
  }
  void report(const char* kind, nlohmann::json fields) {
    fields.update({{"kind", kind}, {"rank", rank_}, {"step", count_}});
    send(fields);
  }
  std::int64_t step() const { return base_ + count_; }
  std::uint64_t state_after(std::int64_t step) const {
    return mix({static_cast<std::uint64_t>(step), static_cast<std::uint64_t>(rank_)}) >> 24;
  }
  std::uint64_t moments_after(std::int64_t step) const { return step == 0 ? 0 : state_after(step); }

  void obey(const nlohmann::json& message) {
    const std::string kind = message["kind"];
    if (kind == "prepare") send({{"kind", "ready"}, {"ranks", 1}, {"address", ""}, {"port", 1}});
    if (kind == "survey") send({{"kind", "surveyed"}});
    if (kind == "start") start(message);
    if (kind == "settle" && message["is_last"] == true) send({{"kind", "settled"}});
    for (const auto& path : message.value("snapshots", nlohmann::json::array()))
      job_.snapshots_.erase(path.get<std::string>());
    if (kind == "begin_tests" || kind == "test") test(message);
    if (attempt_ == nullptr) return;
    if (kind == "terminate") return exit(/*is_clean=*/false);
    if (kind == "may_write") write();
    if (kind == "hold") report("held", {{"boundary", count_ + 1}});
    if (kind == "hold" || kind == "save_at") is_held_ = kind == "hold";
    if (kind == "save_at" && !message["snapshot"].get<std::string>().empty()) {
      snapshot_ = nlohmann::json::parse(message["snapshot"].get<std::string>())["path"];
      snapshot_count_ = message["boundary"];
    }
    if (kind == "poll" && is_stopped_) report("blocked", {});
    if (kind != "poll" || is_stopped_) return;
    if (message.value("is_starting", false))
      send({{"kind", "resting"}, {"is_resting", attempt_->hangs_at_start}});
    const std::int64_t issued = attempt_->issued[rank_];
    report("collectives", {{"total", issued},
                           {"issued", {{"world", issued}}},
                           {"stuck", is_evaluating_ || attempt_->hangs_at_start ? 0 : 2}});
  }

  // Each node's port is its host. The first of a pair is not told its partner, who fails for both.
  void test(const nlohmann::json& message) {
    const int host = job_.scheduler_.process().host;
    const bool fails = message.contains("port") &&
                       (job_.cut_host_ == host || job_.cut_host_ == message["port"].get<int>());
    sleep_for(sim::draw(job_.random_, 5s));
    send({{"kind", "tested"},
          {"round", message["round"]},
          {"port", host},
          {"world_size", 1},
          {"rate", fails ? 0 : 1000 + job_.random_.below(2000)}});
  }

  void start(const nlohmann::json& message) {
    rank_ = message["first_rank"];
    job_.started_at_ = now();
    send({{"kind", "hooked"}});
    report("joined", {{"world_size", message["world_size"]}});
    report("stage_began", {});
    const auto [attempt, is_new] = job_.attempts_.try_emplace(inbox_.order->instance);
    if (is_new) attempt->second = job_.draw_attempt(message["world_size"]);
    attempt_ = &attempt->second;
    for (const auto& save : message["past"]["saves"])
      if (base_ == 0 && save["complete"] == true) base_ = save["step"];
    if (base_ > 0 && !job_.checkpoints_.contains(base_))
      job_.faults_.push_back(fmt::format("the torn checkpoint of step {} is offered", base_));
    if (!message["snapshot"].is_null()) load_snapshot(message["snapshot"]["path"]);
    if (job_.takes_snapshots_) {
      report("can_save", {});
      report("snapshot_offered", {{"folder", "snapshots"}, {"obstacle", ""}, {"next_stall", 0.0}});
    }
    if (job_.starts_over_) job_.has_started_over_ |= std::exchange(base_, 0) > 0;
    busy_until_ = attempt_->hangs_at_start ? Instant::max() : now() + 2s;
  }

  void load_snapshot(const std::string& path) {
    const auto& parts = job_.snapshots_[path];
    if (parts.size() != attempt_->issued.size() || parts.at(rank_) <= base_)
      return job_.faults_.push_back(fmt::format("'{}' is offered with the parts {}", path, parts));
    base_ = parts.at(rank_);
    report("snapshot_loaded", {});
  }

  void store_snapshot() {
    stored_at_ = Instant::max();
    job_.snapshots_[snapshot_][rank_] = base_ + snapshot_count_;
    send({{"kind", "snapshot_written"},
          {"rank", rank_},
          {"step", snapshot_count_},
          {"error", ""},
          {"bytes", 1.0},
          {"free", 100.0}});
  }

  void train() {
    is_evaluating_ = false;
    if (step() == job_.last_step_) return exit(/*is_clean=*/true);
    if (is_due(step() + 1) && attempt_->strike != Strike::torn_save) return strike();
    attempt_->issued[rank_] = count_ + 1;
    if (std::ranges::min(attempt_->issued) <= count_ || attempt_->blocked == count_ + 1) {
      if (now() >= attempt_->breaks_at) fail("collective", "RuntimeError: Connection closed");
      return;
    }
    if (is_held_) return;
    ++count_;
    job_.furthest_step_ = std::max(job_.furthest_step_, step());
    report("step", {{"weights_before", state_after(step() - 1)},
                    {"optimizer_before", moments_after(step() - 1)},
                    {"weights", state_after(step())},
                    {"optimizer", moments_after(step())},
                    {"layout", 1},
                    {"inputs", step()},
                    {"loss", 1.0},
                    {"seconds", 0.2}});
    if (count_ == snapshot_count_) stored_at_ = now() + sim::draw(job_.random_, 600ms);
    const bool saves = rank_ == 0 && step() % steps_per_save == 0;
    if (saves) busy_until_ = Instant::max();
    if (saves)
      report("write", {{"stage", 0},
                       {"kept", std::to_string(count_)},
                       {"begins", true},
                       {"waits", true},
                       {"paths", {std::to_string(step())}},
                       {"weights", state_after(step())},
                       {"optimizer", moments_after(step())}});
  }

  // The rank may die between two files of a checkpoint.
  void write() {
    if (job_.has_started_over_) job_.faults_.emplace_back("a script that started over has saved");
    report("written", {{"ends", true}, {"name", std::to_string(step())}});
    if (is_due(step())) return strike();
    job_.checkpoints_.insert(step());
    busy_until_ = {};
  }

  bool is_due(std::int64_t step) const {
    return rank_ == attempt_->target && step == attempt_->step;
  }

  void strike() {
    using enum Strike;
    const Strike kind = attempt_->strike;
    const int host = job_.scheduler_.process().host;
    const std::string who = fmt::format("rank {} on 'host{}': ", rank_, host);
    job_.story_ +=
        fmt::format("step {}: {}{}\n", std::exchange(attempt_->step, 0), who, enum_name(kind));
    busy_until_ = kind == evaluate ? now() + 5min : Instant::max();
    is_stopped_ = kind == stop;
    is_evaluating_ = kind == evaluate;
    if (kind == evaluate) return;
    if (kind == deadlock || kind == cut_link) return block(kind == cut_link);
    attempt_->breaks_at = now();
    if (kind == sleep || kind == stop) {
      attempt_->breaks_at += 70s;  // the script's collective timeout
      job_.suspects_[now()] = fmt::format("{} rank {}", is_stopped_ ? "from" : "wait for", rank_);
      job_.causes_.push_back(who + "hang");
    } else if (kind == lose_host) {
      job_.causes_.push_back(fmt::format("host 'host{}'", host));
      job_.doomed_host_ = host;
      sleep_for(1h);
    } else {
      const std::string cause = kind == raise ? "ValueError: a bug" : "SIGKILL";
      job_.causes_.push_back(who + cause);
      sleep_for(sim::draw(job_.random_, 1s));  // so that victims may be heard first
      fail(kind == raise ? "exception" : "kill", cause);
    }
  }

  // All ranks issue the same collective, which has no timeout.
  void block(bool cuts_link) {
    attempt_->issued[rank_] = count_ + 1;
    attempt_->blocked = count_ + 1;
    if (!cuts_link || attempt_->issued.size() < 3)
      return (void)job_.causes_.emplace_back("hang of all ranks");
    job_.cut_host_ = job_.scheduler_.process().host;
    job_.faulty_hosts_.insert(fmt::format("host{}", *job_.cut_host_));
    job_.causes_.push_back(fmt::format("faulty host 'host{}'", *job_.cut_host_));
  }

  void fail(const char* kind, const std::string& cause) {
    job_.failed_at_ = std::min(job_.failed_at_, now());
    report("failed", {{"failure_kind", kind}, {"cause", cause}, {"traceback", ""}});
    exit(/*is_clean=*/false);
  }
  void exit(bool is_clean) {
    report("left", {});
    report("exited", {{"clean", is_clean}});
    send({{"kind", "ended"}});
    attempt_ = nullptr;
  }

  TorchrunJob& job_;
  NodeInbox inbox_;
  std::unique_ptr<actor::Proc> proc_;
  Attempt* attempt_ = nullptr;  // while the rank lives
  int rank_ = 0;
  std::int64_t base_ = 0, count_ = 0;
  bool is_stopped_ = false;
  bool is_evaluating_ = false;
  Instant busy_until_{};
  bool is_held_ = false;
  std::string snapshot_;
  std::int64_t snapshot_count_ = 0;
  Instant stored_at_ = Instant::max();
};

TorchrunJob::TorchrunJob(sim::Scheduler& scheduler, std::uint64_t seed,
                         const std::filesystem::path& folder, int timed_nodes)
    : scheduler_(scheduler),
      random_({seed, 1}),
      paths_{folder / "run"},
      is_timed_(timed_nodes > 0),
      nodes_(is_timed_ ? timed_nodes : 2 + static_cast<int>(random_.below(3))),
      nodes_min_(!is_timed_ && nodes_ > 2 && random_.below(2) == 0 ? 2 : 0),
      spares_(static_cast<int>(random_.below(2))),
      starts_over_(!is_timed_ && random_.below(8) == 0),
      takes_snapshots_(!is_timed_ && !starts_over_ && nodes_min_ == 0 && seed % 2 == 1),
      hangs_at_start_(!is_timed_ && nodes_min_ == 0 && seed % 7 == 4) {}

// A strike follows a new step, and keeps clear of the planned restarts that follow a checkpoint.
TorchrunJob::Attempt TorchrunJob::draw_attempt(int world_size) {
  sizes_.push_back(world_size);
  cut_host_.reset();
  if (is_timed_) {
    return {.issued = std::vector<std::int64_t>(world_size),
            .strike = Strike::kill,
            .step = furthest_step_ == 0 ? last_step_ : 0};
  }
  if (hangs_at_start_ && sizes_.size() == 1) {
    suspects_[now()] = "all ranks are idle before their first step";
    causes_.emplace_back("hang of all ranks");
    return {.issued = std::vector<std::int64_t>(world_size), .hangs_at_start = true};
  }
  const auto strike = static_cast<Strike>(random_.below(9));
  const auto saves = furthest_step_ / steps_per_save + 2 + static_cast<int>(random_.below(2));
  const bool is_in_save = strike == Strike::torn_save;
  return {.issued = std::vector<std::int64_t>(world_size),
          .strike = strike,
          .target = is_in_save ? 0 : static_cast<int>(random_.below(world_size)),
          .step = saves * steps_per_save - (is_in_save ? 0 : 1)};
}

void TorchrunJob::run() {
  const std::string keeper = hosts::program_folder() / "teson";
  sim::ClusterOptions options;
  if (is_timed_) options.network = {.delay_max = 50ms, .slow_share = 0};
  cluster_.emplace(scheduler_, options,
                   sim::Cluster::Programs{{"controller", [this] { run_controller(); }},
                                          {"agent", [this] { run_agent(); }},
                                          {keeper, [this] { Node(*this).run(); }}});
  cluster_->start(0, "controller");
  for (int host = 1; host <= nodes_ + spares_; ++host)
    boots_[host] = now() + sim::draw(random_, is_timed_ ? 1s : 20s);
  for (const Instant limit = now() + 50min; !end_ && now() < limit; sleep_for(200ms)) {
    if (const auto host = std::exchange(doomed_host_, {})) {
      cluster_->lose_host(*host);
      boots_[*host] = now() + sim::draw(random_, 30s);
    }
    for (const auto& [host, at] : std::map(boots_))
      if (now() >= at && boots_.erase(host) > 0) cluster_->start(host, "agent");
  }
  if (!end_) return (void)faults_.emplace_back("the run does not come to its end");
  if (has_started_over_ ? !end_->reason.starts_with("wrong resume")
                        : end_->kind != job::EndKind::completed || summary_.steps != last_step_)
    faults_.push_back(fmt::format("it ends after step {}: {}", summary_.steps, end_->reason));
  if (!snapshots_.empty()) faults_.push_back(fmt::format("it leaves {}", snapshots_));
  check_blame();
  check_events();
  cluster_.reset();
}

void TorchrunJob::check_blame() {
  std::vector<std::string> blamed;
  for (const job::FailureRow& row : summary_.failures) {
    // A script that starts over after a torn save gets one more try, with the earlier files.
    const bool is_retry = has_started_over_ && row.cause == "it goes back to an earlier state";
    const bool is_move = !faulty_hosts_.empty() && row.cause == "it leaves an unhealthy host";
    if (row.cause != "it takes in new nodes" && !is_retry && !is_move) blamed.push_back(row.cause);
  }
  const auto names = [](const std::string& found, const std::string& cause) {
    return found.find(cause) != std::string::npos;
  };
  if (!std::ranges::equal(blamed, causes_, names))
    faults_.push_back(fmt::format("blamed {}, and not {}", blamed, causes_));
}

void TorchrunJob::check_events() {
  const auto events = job::read_event_records(paths_.events()).value();
  std::vector announced{nodes_};
  constexpr std::string_view announcement = "the job runs on ";
  for (const job::EventRecord& event : events) {
    const bool is_faulty = faulty_hosts_.contains(event.host);
    if ((event.kind == job::EventKind::evidence && !is_faulty) ||
        event.cause.starts_with("the resume differs"))
      faults_.push_back("a false alarm: " + event.cause);
    if (event.cause.starts_with(announcement))
      announced.push_back(std::stoi(event.cause.substr(announcement.size())));
    std::erase_if(suspects_, [&](const auto& stall) {
      return event.at > stall.first && event.at < stall.first + 1min &&
             event.cause.ends_with(stall.second);
    });
  }
  for (const auto& [since, text] : suspects_)
    faults_.push_back("no warning within a minute ends with: " + text);
  std::vector sizes{nodes_};
  for (const int size : sizes_)
    if (size != sizes.back()) sizes.push_back(size);
  if (sizes != announced || std::ranges::min(sizes) < (nodes_min_ > 0 ? nodes_min_ : nodes_))
    faults_.push_back(fmt::format("it had {} nodes, and announced {}", sizes, announced));
}

void TorchrunJob::run_controller() {
  const std::string text = fmt::format(
      "run.name = 'job'\nrun.dir = '{}'\nscript.torchrun = true\nscript.command = ['train.py']\n"
      "model.python = '/proc/self/exe'\ntrain.steps = {}\ncheckpoint.interval = 'off'\n"
      "script.options = ['snapshots=0', 'hang-timeout={}']\n"
      "[cluster]\nreplicas = 1\nshards = {}\nheartbeat_ms = 1000\n",
      paths_.dir.string(), job::steps_unknown, hangs_at_start_ ? "400" : "auto", nodes_);
  const auto config = job::parse_config(text, "the simulated run").value();
  auto folder =
      job::RunFolder::open(paths_.dir, config,
                           {.secret = rendezvous_secret(), .socket_base = paths_.dir.parent_path()})
          .value();
  const job::FaultPlan none;
  const auto journal = controller::RunJournal::open(paths_, config, none).value();
  journal->started("new");
  const hosts::HostsWanted hosts{
      .count = nodes_, .count_min = nodes_min_, .listen = rendezvous_address};
  hosts::EventQueue queue;
  const job::RunEnd end = controller::Controller(config, folder, none, hosts, *journal, queue,
                                                 {.open_supervisor = torchrun::open_supervisor,
                                                  .launcher = cluster_->launcher()})
                              .run();
  if (const auto written = journal->finish(end, summary_); !written)
    faults_.push_back(written.error().message);
  end_ = end;
}

void TorchrunJob::run_agent() {
  const std::atomic<bool> leaves = false;
  const auto serve = [&leaves](actor::Proc& proc) {
    proc.serve<hosts::HostFiles>(
        [](const actor::ProcContext&) { return std::make_unique<hosts::OwnFiles>(); });
    proc.serve<hosts::MachineHealth>([&](const actor::ProcContext&) {
      return std::make_unique<hosts::OwnHealth>(proc, leaves,
                                                [] { return std::vector<reliability::Finding>(); });
    });
  };
  const auto server = actor::HostServer::start({.address = *net::Address::parse(rendezvous_address),
                                                .secret = rendezvous_secret(),
                                                .serve = serve,
                                                .launcher = cluster_->launcher()});
  if (!server) exit_at_once(1);
  Latch().wait();
}

std::string TorchrunJob::traffic() const {
  if (!is_timed_) return "";
  return fmt::format("\nown share of the restart: {:.2f} s", to_seconds(started_at_ - failed_at_));
}

std::string TorchrunJob::summary() const {
  return fmt::format("attempts on {} nodes, {} spares, {} failures", sizes_, spares_,
                     causes_.size());
}

}  // namespace teson::simulation

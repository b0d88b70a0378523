#include "teson/torchrun/group_supervisor.h"

#include <algorithm>
#include <chrono>
#include <iterator>
#include <set>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/enum_value.h"
#include "teson/base/file.h"

namespace teson::torchrun {
namespace {

constexpr Duration unseen_progress_min = std::chrono::minutes(5);
// Another rank's step may depend on the write that waits for it.
constexpr Duration write_wait_max = std::chrono::seconds(20);

}  // namespace

void GroupSupervisor::pass_on(int signal) {
  if (runs()) nodes_.tell_all(Order::signal, {{"signal", signal}});
}

bool GroupSupervisor::runs() const {
  const Phase phase = attempt_.life.phase();
  return group().is_training() && phase >= Phase::running && phase < Phase::over;
}

bool GroupSupervisor::holds_up_stop() const {
  const bool prepares = attempt_.instance == group().instance &&
                        attempt_.life.phase() < Phase::running &&
                        group().life.phase() != controller::ReplicaLifecycle::Phase::ended;
  return runs() || (prepares && !history_.notes.undone.empty());
}

void GroupSupervisor::begin_attempt() {
  // An attempt that has lost a host, or was restarted on purpose, has still made its steps.
  if (!log_.is_concluded() && progress().count() > 0) conclude({});
  attempt_ = {.instance = group().instance};
  log_.begin_attempt();
  hangs_.begin_attempt();
  nodes_.begin_attempt();
  diagnosis_.reset();
  saves_.emplace(job_, nodes_, resumption_);
  resumption_.begin_attempt(fmt::format("{:08x}-{}", session_ >> 32, attempts_ + 1));
}

void GroupSupervisor::on_message(int node, JsonFields& message) {
  if (attempt_.instance != group().instance) begin_attempt();
  const std::string name = message.text("kind");
  if (const auto kind = kind_named<NodeReport>(name)) return on_node_report(node, *kind, message);
  const auto kind = kind_named<RankReport>(name);
  if (!kind) return;
  const int rank = message.whole<int>("rank");
  if (message.flag("is_tentative") && progress().world_size() > attempt_.ranks.processes()) return;
  if (attempt_.ranks.on_report(node, rank, *kind, message)) {
    on_rank_report(node, rank, *kind, message);
  } else if (message.flag("waits")) {
    nodes_.tell(node, Order::may_write, {{"rank", rank}});
  }
}

void GroupSupervisor::on_node_report(int node, NodeReport kind, JsonFields& message) {
  switch (kind) {
    case NodeReport::hello:
      return prepare(node);
    case NodeReport::ready:
      if (nodes_.on_ready(node, message)) survey();
      return;
    case NodeReport::surveyed:
      return start_ranks(message);
    case NodeReport::hooked:
      return attempt_.ranks.on_hooked();
    case NodeReport::output:
      return run_.journal.pass_on(message.text("text"),
                                  message.flag("error") ? STDERR_FILENO : STDOUT_FILENO);
    case NodeReport::notice:
      return job_.warn_once(
          enum_value<job::Topic>(message.text("topic")).value_or(job::Topic::not_checked),
          message.text("text"));
    case NodeReport::refused:
      return on_node_refusal(node, message.text("text"));
    case NodeReport::store_ended:
      return on_store_failure(message.whole<int>("status"));
    case NodeReport::input:
      return progress().on_input(message.text("name"), message.text("digest"));
    case NodeReport::compared:
      return resumption_.on_compared(message);
    case NodeReport::must_stop:
      if (attempt_.life.has_ranks()) return refuse(message.text("text"));
      return parts_.stops.end_at_once({.reason = message.text("text")});
    case NodeReport::chose:
      return resumption_.on_chose(message);
    case NodeReport::save_wanted:
      if (!attempt_.life.was_cut_short()) saves_->request();
      return;
    case NodeReport::signalled:
      attempt_.ranks.on_signalled();
      if (message.whole<int>("signal") == SIGTERM) attempt_.sequel.restart = "a node is evicted";
      return;
    case NodeReport::resting:
      return hangs_.on_resting(node, message.flag("is_resting"));
    case NodeReport::stacks:
      return;
    case NodeReport::failed:
      return attempt_.teardown.on_failed(RankFailure::read(message, node), now());
    case NodeReport::exited:
      attempt_.teardown.on_exited(node, message.flag("clean"), message.flag("survives"), now());
      if (!message.flag("clean")) terminate();
      return;
    case NodeReport::idle:
      // As at the end of --shutdown-timeout, the attempt stays in the phase `terminating`.
      if (attempt_.teardown.on_idle(node, now()) == parts_.groups.shards())
        nodes_.tell_all(Order::terminate, {{"signal", SIGKILL}});
      return;
    case NodeReport::ended:  // a node that is lost never says this, and so gets the blame
      if (attempt_.teardown.on_node_ended() == parts_.groups.shards()) on_ranks_end();
      return;
    case NodeReport::tested:
      if (diagnosis_) diagnosis_->on_tested(node, message);
      return;
    case NodeReport::settled:
      if (attempt_.teardown.on_node_settled() == parts_.groups.shards()) on_attempt_end();
      return;
  }
}

void GroupSupervisor::on_rank_report(int node, int rank, RankReport kind, JsonFields& message) {
  saves_->on_report(kind, message);
  if (kind == RankReport::stage_began || (kind == RankReport::joined && !message.flag("trains")))
    job_.progress.restart_timer(replica_).on_started_up(now());
  if (kind == RankReport::write) {
    Write write = Write::read(message);
    write.is_final = !attempt_.life.is_running() || parts_.stops.is_stopping() ||
                     attempt_.sequel.is_set() || attempt_.ranks.is_past_stage();
    saves_->announce(write.save);
    attempt_.waiting_writes.emplace_back(now(), std::move(write));
  } else if (kind == RankReport::returned) {
    if (attempt_.life.is_running()) attempt_.teardown.on_returned(rank);
  } else if (kind == RankReport::committed) {
    audit(rank, message);
  } else if (!hangs_.on_report(rank, kind, message, progress().world_size())) {
    const std::int64_t before = progress().count();
    progress().on_report(rank, kind, message);
    if (!snapshots().on_report(progress(), node, kind, message))
      end_with({.restart = "a snapshot has failed"});
    if (before == progress().count()) return;
    on_step(/*is_first=*/before == 0, message.real("seconds"));
  }
  answer_writes();
}

void GroupSupervisor::audit(int rank, JsonFields& message) {
  if (!settings_.audits_groups) return;
  const auto torchft_step = message.whole<std::int64_t>("torchft_step");
  const GroupAudit::Report report{.quorum = message.whole<std::int64_t>("quorum"),
                                  .step = job_.progress.torchft_base + torchft_step,
                                  .replica = replica_,
                                  .rank = rank,
                                  .weights = message.whole<std::uint64_t>("weights")};
  if (!message.check()) return;
  const bool had_compared = job_.audit.has_compared();
  const auto difference = job_.audit.add(report);
  if (!had_compared && job_.audit.has_compared())
    run_.journal.show("teson compares the groups' weights after each commit");
  if (difference)
    run_.journal.warning(
        job::Topic::not_checked,
        fmt::format("{}. Training goes on, but the run fails if they still differ at its end. {}",
                    *difference, GroupAudit::remedy));
}

void GroupSupervisor::on_step(bool is_first, double seconds) {
  if (is_first) hangs_.on_first_step(now() - attempt_.began, seconds);
  // The check of a start from step 0 waits for the next save, but a script is asked to save only
  // after the check. A script that can be asked is in its loop, and so past any load.
  if (resumption_.is_check_due() || (saves_->can_save() && resumption_.has_nothing_to_load()))
    check_resume();
  end_with(resumption_.check_steps());
  log_.on_step(progress().step());
  if (!progress().awaits_verdict() && attempt_.life.is_running())
    saves_->request_if_due(/*is_allowed=*/!check_.is_pending() && !run_.is_folder_stalled);
  settle(/*is_last=*/false);
  // Comparing links takes three nodes, and is worth disturbing the job only if there is a spare.
  const auto factor = slowdown_.on_step(seconds);
  if (factor && size_ > 2 && can_test_hosts() && parts_.supply.has_spare(group(), nodes_.host(0)))
    diagnosis_.emplace(parts_, nodes_,
                       fmt::format("steps take {:.1f} times as long as before", *factor),
                       /*is_live=*/true);
}

void GroupSupervisor::answer_writes() {
  for (auto& writes = attempt_.waiting_writes; !writes.empty(); writes.pop_front()) {
    const auto& [since, write] = writes.front();
    if (progress().is_comparing() && progress().is_ahead(write) && now() < since + write_wait_max)
      return;
    if ((progress().can_judge() && progress().is_verdict_due_before(write)) ||
        (write.appends && resumption_.has_nothing_to_load()))
      check_resume(&write.save);
    advance_check();  // --check must repeat some steps, so no further save may begin
    if (attempt_.life.was_killed() && write.waits) continue;
    if (!write.appends) progress().on_write(write);
    const int rank = write.save.rank;
    if (write.waits) nodes_.tell(attempt_.ranks.node_of(rank), Order::may_write, {{"rank", rank}});
  }
}

// Once the job has trained, the host is at fault: a spare may lack a mount or a GPU.
void GroupSupervisor::on_node_refusal(int node, const std::string& text) {
  const std::string host = nodes_.host(node);
  const std::string reason = fmt::format("on '{}': {}", host, text);
  if (!run_.first_commit)
    return parts_.stops.end_at_once({.reason = reason, .users_mistake = true});
  using enum controller::Cordon::Reason;
  parts_.cordon.add(host, run_.has_elastic_group() ? unhealthy : suspect);
  parts_.groups.tell(group(), controller::ReplicaLifecycle::Failed{{ErrorKind::failed, reason}});
  run_.workers.kill(replica_, node, SIGKILL);
}

// Starting ranks would wait for the store until their timeout. Training ranks may never need it.
void GroupSupervisor::on_store_failure(int status) {
  job_.warn_once(job::Topic::cost, fmt::format("the job's store has ended with status {}, and "
                                               "`teson logs` shows why. From the next start "
                                               "on, rank 0 hosts the store",
                                               status));
  nodes_.give_up_store();
  if (attempt_.life.has_ranks() && progress().count() == 0 && !parts_.stops.is_stopping())
    end_with({.restart = "its store has failed"});
}

void GroupSupervisor::prepare(int node) {
  Message values;
  for (const Option& each : options())
    values[each.name] = option(run_.config, each.name);
  nodes_.tell(node, Order::prepare,
              {{"options", values},
               {"nodes", parts_.groups.shards()},
               {"ranks_before", nodes_.processes_before(node)},
               {"session", session_},
               {"kept", kept_},
               {"instance", attempt_.instance},
               {"restore", fallback().to_restore()}});
}

// Only one node inspects the files, so that the load on storage does not grow with the job.
void GroupSupervisor::survey() {
  if (!attempt_.life.advance(Event::nodes_ready)) return;
  fallback().on_restored();
  nodes_.tell(
      nodes_.first(), Order::survey,
      {{"command", run_.config.script.command}, {"past", fallback().past(/*lists_files=*/true)}});
}

void GroupSupervisor::start_ranks(JsonFields& surveyed) {
  if (!attempt_.life.advance(Event::checkpoint_chosen)) return;
  const int world_size = nodes_.processes();
  attempt_.ranks.on_started(world_size);
  attempt_.began = now();
  failed_hosts_.on_ranks_started();
  ++attempts_;
  if (size_ != run_.shards()) slowdown_ = {};
  if (const int before = std::exchange(size_, run_.shards()); before != size_)
    run_.journal.warning(
        job::Topic::as_under_torchrun,
        fmt::format(
            "the job runs on {} instead of {} nodes, with a world size of {}. Unless the script "
            "compensates, that changes the global batch",
            size_, before, world_size));
  Message start{{"world_size", world_size},
                {"interface", run_.hosts.interface},
                {"replica", replica_},
                {"lighthouse", job_.workers.order().lighthouse},
                {"shares_host", run_.hosts.count == 0 && parts_.groups.size() > 1},
                {"attempt", attempts_ - 1},
                {"logs", run_.paths.logs().string()},
                {"saves_in_place", saves_in_place_}};
  start.update(resumption_.on_surveyed(surveyed));
  nodes_.start(std::move(start));
  job_.progress.reports.entered(
      {.replica = replica_, .instance = attempt_.instance, .epoch = attempts_});
}

void GroupSupervisor::check_resume(const Save* save) {
  if (attempt_.life.was_killed()) return;
  end_with(resumption_.check(save, /*is_strict=*/check_.is_strict()));
  end_with(resumption_.check_steps());
}

// Files are put back only when no rank runs any more.
void GroupSupervisor::settle(bool is_last) {
  std::vector<std::string> obsolete = progress().saves().take_obsolete();
  std::ranges::move(fallback().take_obsolete(), std::back_inserter(obsolete));
  const std::vector<std::string> old_snapshots = snapshots().take_obsolete();
  if (obsolete.empty() && old_snapshots.empty() && !is_last) return;
  nodes_.tell_all(
      Order::settle,
      {{"restore", is_last ? fallback().to_restore() : std::vector<std::string>()},
       {"discard", obsolete},
       {"snapshots", old_snapshots},
       {"kills", is_last && (attempt_.life.was_cut_short() || attempt_.sequel.is_set())},
       {"is_last", is_last}});
}

RestartTimer::Phase GroupSupervisor::restart_phase() const {
  using enum RestartTimer::Phase;
  if (!runs())
    return group().life.phase() == controller::ReplicaLifecycle::Phase::stopping ? teardown
                                                                                 : start_up;
  if (!attempt_.life.has_ranks() && diagnosis_) return host_tests;
  if (!attempt_.life.is_running() || attempt_.teardown.has_failed()) return teardown;
  return progress().step() > 0 ? detection : start_up;
}

void GroupSupervisor::tick(bool polls) {
  job_.progress.restart_timer(replica_).enter(restart_phase(), now());
  if (!runs() || attempt_.life.was_cut_short()) progress().end();
  if (!runs()) return;
  if (diagnosis_ && diagnosis_->tick()) {
    decide();
    diagnosis_.reset();
  }
  if (!attempt_.life.has_ranks()) return;
  answer_writes();
  settle(/*is_last=*/false);
  job_.coverage.look(progress(), now() - attempt_.began, attempt_.ranks.has_hooks());
  if (attempt_.life.is_running()) leave_if_asked();
  advance_check();
  if (!polls) return;
  if (attempt_.teardown.has_failed()) return hasten_teardown();
  if (attempt_.life.is_running() && hangs_.tick()) poll();
}

// Lightning's handler of SIGTERM, for one, waits for the end of a step that can no longer end.
void GroupSupervisor::hasten_teardown() {
  if (attempt_.life.is_running()) {
    // The rank that has raised may be waiting for an asynchronous save, which needs all ranks.
    if (attempt_.teardown.is_exit_overdue(now()) && !progress().saves().is_writing()) terminate();
  } else if (!settings_.has_own_shutdown_timeout && !parts_.stops.is_stopping()) {
    attempt_.teardown.begin_poll();
    nodes_.tell_all(Order::poll, {});
  }
}

void GroupSupervisor::leave_if_asked() {
  const bool stops = parts_.stops.is_stopping();
  if (stops && !std::exchange(attempt_.has_stop_notice, true)) nodes_.tell_all(Order::stopping, {});
  // Under torchrun, the launcher of an evicted node passes SIGTERM on, and a handler may save.
  if (run_.hosts.has_local_agent && !stops && !saves_->can_save() &&
      !attempt_.has_eviction_notice) {
    const std::string host = parts_.cordon.unhealthy_host_of(replica_);
    attempt_.has_eviction_notice = parts_.cordon.has(host, controller::Cordon::Reason::ordered_out);
    if (attempt_.has_eviction_notice) pass_on(SIGTERM);
  }
  const std::string move = stops ? "" : reason_to_move();
  if (!stops && move.empty()) return saves_->stay();
  if (!saves_->may_leave(stops)) return;
  attempt_.sequel.restart = move;
  terminate(job_.stop_signal);
}

std::string GroupSupervisor::reason_to_move() const {
  const auto& drained = parts_.cordon.drained();
  const auto is_drained = [&](const std::string& host) { return drained.contains(host); };
  if (!drained.empty() && std::ranges::any_of(parts_.groups.hosts(group()), is_drained))
    return "it leaves a drained host";
  if (run_.has_elastic_group() && parts_.resizer.elastic_nodes() > size_)
    return "it takes in new nodes";
  return group().must_move ? "it leaves an unhealthy host" : "";
}

void GroupSupervisor::advance_check() {
  if (attempt_.life.was_cut_short() || attempt_.sequel.is_set()) return;
  switch (check_.advance(progress(), job_.progress.saved)) {
    case RestartCheck::Next::wait:
      return;
    case RestartCheck::Next::save:
      if (saves_->can_save()) saves_->request();
      return;
    case RestartCheck::Next::restart:
      return end_with({.restart = "--check restarts it"});
    case RestartCheck::Next::pass:
      return run_.journal.show("check passed; training goes on");
    case RestartCheck::Next::fail:
      return refuse(fmt::format(
          "check failed: the resume changes the {}. Without --check that is only a warning",
          fmt::join(progress().differences(), " and the ")));
  }
}

void GroupSupervisor::poll() {
  auto hang = hangs_.poll({.steps = progress().count(),
                           .furthest_step = log_.furthest_step(),
                           .cost_of_restart = cost_of_restart(),
                           .has_hooks = attempt_.ranks.has_hooks()});
  if (!hang) return;
  attempt_.teardown.on_hang(std::move(hang->failure), hang->may_be_slow);
  terminate(SIGKILL);
}

Duration GroupSupervisor::cost_of_restart() const {
  // That a script saves does not mean that it would load.
  const bool is_known_to_resume = attempt_.ranks.is_in_stage() ||
                                  (saves_->can_save() && !saves_->is_for_script()) ||
                                  history_.notes.has_resumed || !settings_.resume.empty();
  if (!is_known_to_resume || attempt_.ranks.has_own_timeout() || !log_.has_restarts_left())
    return Duration::max();
  if (history_.newest_complete_save(Save::Content::state) != nullptr ||
      !history_.notes.snapshot.path.empty())
    return {};
  return now() - attempt_.began - stalls().stalled();
}

bool GroupSupervisor::can_test_hosts() const {
  return run_.hosts.count > 0 && run_.hosts.health != hosts::HealthMode::ignore &&
         !attempt_.ranks.is_empty() && !diagnosis_;
}

// If the job can leave a host that a health check has named during this attempt, the next attempt
// is the test. A dead port may be the switch's fault, which only a comparison of all hosts tells.
std::optional<int> GroupSupervisor::node_named_by_health_check() const {
  if (!has_hidden_cause() || !run_.acts_on_health() || !parts_.cordon.dead_ports().empty())
    return {};
  for (int node = 0; node < size_; ++node) {
    const std::string host = nodes_.host(node);
    if (failed_hosts_.has_new_fault(host) && parts_.supply.has_spare(group(), host)) return node;
  }
  return {};
}

bool GroupSupervisor::needs_host_tests() const {
  const bool is_expected = attempt_.sequel.is_set() || parts_.stops.is_stopping();
  return !is_expected && attempt_.teardown.has_failed() && has_hidden_cause() && can_test_hosts() &&
         !node_named_by_health_check();
}

void GroupSupervisor::end_with(Sequel sequel) {
  if (!sequel.is_set()) return;
  if (!attempt_.sequel.run_end) attempt_.sequel = std::move(sequel);
  terminate(SIGKILL);
}

void GroupSupervisor::terminate(int signal) {
  progress().end();
  if (attempt_.life.advance(signal == SIGKILL ? Event::kill : Event::terminate))
    nodes_.tell_all(Order::terminate, {{"signal", signal}, {"tests_follow", needs_host_tests()}});
}

void GroupSupervisor::on_ranks_end() {
  if (!attempt_.life.advance(Event::ranks_ended)) return;
  std::set<std::string> survivors_hosts;
  for (const int node : attempt_.teardown.nodes_with_survivors())
    survivors_hosts.insert(nodes_.host(node));
  failed_hosts_.on_survivors(std::move(survivors_hosts), size_);
  diagnosis_.reset();
  if (!needs_host_tests()) return decide();
  diagnosis_.emplace(parts_, nodes_, fmt::format("the job has failed ({})", first_failure().cause),
                     /*is_live=*/false);
}

// A script that was cut short may still have been warming up, unless it has nothing to load.
void GroupSupervisor::check_resume_at_end(bool has_finished) {
  const Landing landing = progress().landing();
  const bool is_stop = parts_.stops.is_stopping();
  const bool has_trained = progress().has_overtaken() && resumption_.choice().paths.empty();
  const bool has_started_anew =
      is_stop && resumption_.has_nothing_to_load() && !history_.may_have_saved();
  if (has_finished || has_trained || has_started_anew || landing.kind <= Landing::Kind::unchecked)
    return check_resume();
  if (is_stop) {
    run_.journal.warning(
        job::Topic::not_checked,
        fmt::format(
            "the stop has come before the end of the resume check, so the summary leaves out this "
            "attempt's {} steps, and any files that it has replaced are put back. So far: {}",
            progress().count(), landing.text));
  } else {
    run_.journal.show(fmt::format(
        "the summary leaves out this attempt's {} steps, since its resume check had not ended",
        progress().count()));
  }
}

// Decides what follows the attempt. on_attempt_end acts on the decision once the nodes have settled
// the files.
void GroupSupervisor::decide() {
  if (!attempt_.life.advance(Event::decided)) return;
  const bool has_finished = !attempt_.life.was_cut_short() && !attempt_.teardown.has_failed();
  if (progress().can_judge()) check_resume_at_end(has_finished);
  const Outcome success = has_finished ? conclude({}) : Outcome();
  const bool is_unfinished = success.kind == Outcome::Kind::failed;
  if (has_finished && progress().count() == 0)
    end_with(resumption_.on_end_without_steps(is_unfinished));
  if (attempt_.teardown.has_clean_exits())
    progress().on_clean_exit(has_finished ? OpenSaves::Exit::at_end : OpenSaves::Exit::at_signal);
  advance_check();
  if (history_.steps.empty() && !attempt_.sequel.is_set() &&
      (has_finished || (attempt_.ranks.is_empty() && !attempt_.teardown.has_raised())))
    job_.coverage.on_unseen_steps(attempt_.ranks.has_hooks());
  if (!attempt_.sequel.is_set() && !parts_.stops.is_stopping()) {
    if (attempt_.teardown.has_failed()) {
      on_failure();
    } else if (is_unfinished) {
      refuse(success.reason);
    } else if (check_.is_pending()) {
      refuse(
          "not checked: --check needs a checkpoint with three optimizer steps after it, but the "
          "script has ended");
    } else {
      resumption_.on_success(/*has_work_left=*/attempt_.ranks.has_work_left());
    }
  }
  if (attempt_.sequel.run_end) {
    fallback().give_up(*attempt_.sequel.run_end);
  } else if (parts_.stops.is_stopping()) {
    fallback().put_back();
  }
  snapshots().end_attempt();
  if (has_finished) snapshots().give_up("the script has ended");
  settle(/*is_last=*/true);
}

std::string GroupSupervisor::blame() {
  const auto culprit = diagnosis_ ? diagnosis_->culprit() : node_named_by_health_check();
  const bool has_suspects = !stalls().lasting_suspects().empty();
  RankFailure& first = attempt_.first_failure.emplace(first_failure());
  first.node = culprit.value_or(first.node.value_or(attempt_.ranks.node_of(first.rank)));
  const std::string host = nodes_.host(*first.node);
  const bool has_inner_launcher = attempt_.ranks.has_inner_launcher();
  const bool is_launcher = has_inner_launcher && !has_suspects;
  first.has_script_ended &= !has_inner_launcher;
  // Whoever gives --max-restarts may have a script that exits in order to be restarted.
  first.is_scripts_status &= !has_inner_launcher && !settings_.has_own_restarts_max;
  const std::string who = is_launcher ? "the launcher" : fmt::format("rank {}", first.rank);
  std::string cause = fmt::format("{} on '{}': {}", who, host, first.cause);
  const bool is_of_all = first.kind == RankFailure::Kind::hang_of_all;
  if (is_of_all) cause = first.cause;
  if (culprit) cause = fmt::format("faulty host '{}': {}", host, first.cause);
  if (job_.said.insert(first.traceback).second) run_.journal.show(first.traceback);
  const bool has_rank = !is_launcher && !culprit && !is_of_all;
  run_.journal.died(replica_, cause, now(), job::failure_kind_of(first.cause),
                    has_rank ? std::optional(first.rank) : std::nullopt);
  return cause;
}

Outcome GroupSupervisor::conclude(EndedAttempt attempt) {
  attempt.is_past_stage = attempt_.ranks.is_past_stage();
  return log_.conclude(std::move(attempt), progress());
}

void GroupSupervisor::on_failure() {
  const std::string cause = blame();
  const RankFailure& first = *attempt_.first_failure;
  const auto give_up = [&](const std::string& why) {
    attempt_.sequel.run_end = {.reason = fmt::format("{}; {}. All ranks' output: teson logs {}",
                                                     cause, why, run_.paths.dir.string())};
  };
  // The failed group may have been writing the result, and no peer is left to heal it.
  if (!job_.completed.empty() && progress().count() > 0)
    return give_up("another group has finished");
  if (is_disk_full(first) && !std::exchange(saves_in_place_, true))
    run_.journal.warning(job::Topic::cost,
                         "a disk is full, so from now on, saves keep no earlier files");
  if (is_disk_full(first)) snapshots().give_up("a disk is full");
  // A crash during Python's exit has cut off none of the script.
  if (progress().step() > 0 && first.kind != RankFailure::Kind::exit_code &&
      attempt_.teardown.have_all_returned(progress().world_size()))
    job_.progress.set_unfinished_step(0);
  const Resumption::Excuse excuse = resumption_.on_failure(first, log_.has_restarts_left());
  if (excuse == Resumption::Excuse::checkpoint) conclude({.failure = first, .falls_back = true});
  if (excuse != Resumption::Excuse::none) return;

  // Without steps to go by, a long attempt or a new checkpoint is progress.
  const std::vector<std::string>& choice = resumption_.choice().paths;
  const bool has_saved = log_.note_choice(choice);
  const bool was_long = now() - attempt_.began - stalls().stalled() > unseen_progress_min;
  const bool has_culprit = diagnosis_ && diagnosis_->culprit();
  const bool points_to_host = !stalls().lasting_suspects().empty() || !has_hidden_cause();
  const Outcome outcome =
      conclude({.failure = first,
                .may_get_further = (history_.steps.empty() && (has_saved || was_long)) ||
                                   (attempt_.teardown.may_be_slow() && !has_culprit),
                .has_only_final_export = !attempt_.ranks.is_in_stage() &&
                                         history_.has_only_export_of(progress().step())});
  if (outcome.kind == Outcome::Kind::restarts) {
    if (is_own_error(first) && progress().step() > 0 && !settings_.uses_torchft)
      job_.progress.own_error = {.text = cause, .step = progress().step()};
    if (points_to_host) failed_hosts_.suspect(nodes_.host(*first.node));
    return;
  }
  // OpenCLIP, for one, refuses its existing folder unless it is told to resume.
  const bool may_need_resume = !history_.saves.empty() && progress().count() == 0 && choice.empty();
  give_up(
      outcome.reason +
      (may_need_resume
           ? ". If the script needs arguments to go on from its checkpoint, name them with --resume"
           : ""));
}

void GroupSupervisor::on_attempt_end() {
  if (!attempt_.life.advance(Event::nodes_settled)) return;
  controller::Stops& stops = parts_.stops;
  fallback().on_restored();
  if (attempt_.sequel.run_end && attempt_.first_failure && progress().has_peers())
    return stops.give_up(attempt_.sequel.run_end->reason);
  if (attempt_.sequel.run_end) return stops.end(*attempt_.sequel.run_end);
  if (stops.is_stopping()) return;
  if (!attempt_.sequel.restart.empty()) {
    parts_.groups.tell(group(), controller::ReplicaLifecycle::Dismissed{attempt_.sequel.restart,
                                                                        /*is_planned=*/true});
  } else if (attempt_.first_failure) {
    parts_.groups.tell(group(),
                       controller::ReplicaLifecycle::ScriptFailed{attempt_.first_failure->cause});
    // The records name the host whose worker exits first.
    run_.workers.kill(replica_, *attempt_.first_failure->node, SIGKILL);
  } else {
    job_.completed.insert(replica_);
  }
}

}  // namespace teson::torchrun

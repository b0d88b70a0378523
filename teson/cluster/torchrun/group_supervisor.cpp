#include "teson/cluster/torchrun/group_supervisor.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/cluster/torchrun/options.h"

namespace teson::cluster::torchrun {
namespace {

constexpr std::size_t saves_offered_max = 64;
constexpr Duration blamed_stall_min = std::chrono::seconds(10);

}  // namespace

int GroupSupervisor::number(const char* name) const {
  return parse_number<int>(option(run_.config, name)).value_or(0);
}

void GroupSupervisor::tell(int node, const Message& message) {
  const int worker = replica_ * run_.shards() + node;
  (void)job_.links->at(worker).cast<&NodeLink::tell>(dump_json(message));
}

void GroupSupervisor::tell_all(const Message& message) {
  for (int node = 0; node < run_.shards(); ++node)
    tell(node, message);
}

void GroupSupervisor::warn_once(const std::string& text) {
  if (job_.said.insert(text).second) run_.journal.warning(text);
}

bool GroupSupervisor::runs() const {
  return group().is_training() && attempt_.nodes_ended < nodes_;
}

void GroupSupervisor::on_lines(int node, const std::string& lines) {
  if (attempt_.instance != group().instance) attempt_ = {.instance = group().instance};
  for (std::string_view rest = lines; !rest.empty();) {
    const auto json = parse_json(take_line(rest));
    if (!json || !json->is_object()) continue;
    JsonFields message(*json);
    const auto rank = message.optional_whole<int>("rank");
    if (!rank) on_node_message(node, message.text("kind"), message);
    if (rank && *rank < attempt_.world_size())
      on_rank_message(*rank, message.text("kind"), message);
  }
}

void GroupSupervisor::on_node_message(int node, const std::string& kind, JsonFields& message) {
  if (kind == "output") {
    (void)write_all(message.flag("error") ? STDERR_FILENO : STDOUT_FILENO, message.text("text"),
                    "the output");
  } else if (kind == "hello") {
    Message values;
    for (const Option& each : options())
      values[each.name] = option(run_.config, each.name);
    tell(node, {{"kind", "prepare"}, {"options", values}, {"nodes", parts_.groups.shards()}});
  } else if (kind == "ready") {
    attempt_.node_sizes[node] = message.whole<std::uint16_t>("ranks");
    if (node == 0) attempt_.master_address = message.text("address");
    if (node == 0) attempt_.master_port = message.whole<int>("port");
    if (std::ssize(attempt_.node_sizes) == parts_.groups.shards()) start_ranks();
  } else if (kind == "refused") {
    on_node_refusal(node, message.text("text"));
  } else if (kind == "warning") {
    warn_once(message.text("text"));
  } else if (kind == "save_wanted") {
    request_save();
  } else if (kind == "ended" && ++attempt_.nodes_ended == parts_.groups.shards()) {
    on_attempt_end();  // a node that is lost never says this, and so gets the blame
  }
}

void GroupSupervisor::on_rank_message(int rank, const std::string& kind, JsonFields& message) {
  const auto count = message.optional_whole<std::int64_t>("step").value_or(0);
  if (kind == "step" && attempt_.refusal.empty()) {
    // The others have left torchft's quorum, as to export the result, and so could not heal it.
    if (const auto own = message.optional_whole<std::int64_t>("torchft_step");
        own && progress_.awaits_landing() && progress_.has_peers() &&
        *own < progress_.history().steps.back().step) {
      attempt_.planned_end = "it is behind a group that still runs";
      return terminate(SIGKILL);
    }
    if (const auto landing = progress_.on_step(message)) on_landing(*landing);
    furthest_step_ = std::max(furthest_step_, progress_.step());
  } else if (kind == "write") {
    // The restart of --check must repeat some steps, so no further save may begin.
    advance_check();
    if (attempt_.is_killed) return;
    progress_.on_write(message);
    tell(attempt_.node_of[rank], {{"kind", "may_write"}, {"rank", rank}});
  } else if (kind == "written") {
    progress_.on_written(count);
  } else if (kind == "saved") {
    progress_.on_saved(count);
  } else if (kind == "can_save") {
    attempt_.savers.insert(rank);
  } else if (kind == "cannot_save") {
    attempt_.savers.erase(rank);
  } else if (kind == "held") {
    attempt_.held.push_back(message.whole<std::int64_t>("boundary"));
    if (std::ssize(attempt_.held) < attempt_.world_size()) return;
    const std::int64_t last = std::ranges::max(std::exchange(attempt_.held, {}));
    attempt_.is_holding = false;
    tell_all({{"kind", "save_at"}, {"boundary", last}});
  } else if (kind == "collectives") {
    Collectives answer{.total = message.whole<std::uint64_t>("total")};
    for (const auto& each : message.object("issued").items())
      if (each.value().is_number_unsigned())
        answer.issued[each.key()] = each.value().get<std::uint64_t>();
    attempt_.stalls.on_answer(rank, std::move(answer));
  } else if (kind == "stack") {
    attempt_.stacks[rank] = message.text("text");
    if (std::ssize(attempt_.stacks) == attempt_.world_size())
      run_.journal.show(parts_.groups.stacks().record(std::exchange(attempt_.stacks, {})));
  } else if (kind == "failed") {
    attempt_.failures.push_back({rank, message.text("cause"), message.text("traceback")});
  } else if (kind == "exited") {
    attempt_.stalls.on_exit(rank);
    attempt_.has_clean_exits &= message.flag("clean");
    if (!message.flag("clean")) terminate();
  }
}

// Once the job has trained, the host is at fault: a spare may lack a mount or a GPU.
void GroupSupervisor::on_node_refusal(int node, const std::string& text) {
  const std::string host = parts_.groups.host(group(), node);
  const std::string reason = fmt::format("on '{}': {}", host, text);
  if (!run_.first_commit)
    return parts_.stops.end_at_once({.reason = reason, .users_mistake = true});
  using enum Cordon::Reason;
  parts_.cordon.add(host, run_.is_elastic_torchrun() ? unhealthy : suspect);
  parts_.groups.tell(group(), ReplicaLifecycle::Failed{{ErrorKind::failed, reason}});
  run_.workers.kill(replica_, node, SIGKILL);
}

void GroupSupervisor::start_ranks() {
  for (const auto& [node, size] : attempt_.node_sizes)
    attempt_.node_of.insert(attempt_.node_of.end(), static_cast<std::size_t>(size), node);
  progress_.begin_attempt(attempt_.world_size());
  if (const int before = std::exchange(nodes_, run_.shards()); before != nodes_)
    run_.journal.warning(fmt::format(
        "the job runs on {} instead of {} nodes, with a world size of {}. Unless the script "
        "compensates, that changes the global batch",
        nodes_, before, attempt_.world_size()));
  Message saves = Message::array();
  const auto& all = progress_.history().saves;
  for (std::size_t index = all.size(); index > 0 && saves.size() < saves_offered_max; --index)
    saves.push_back(as_json(all[index - 1], index - 1));
  Message start{{"kind", "start"},
                {"command", run_.config.script.command},
                {"world_size", attempt_.world_size()},
                {"address", attempt_.master_address},
                {"port", attempt_.master_port},
                {"interface", run_.hosts.interface},
                {"replica", replica_},
                {"lighthouse", job_.workers.order().lighthouse},
                {"shares_host", run_.hosts.count == 0 && parts_.groups.size() > 1},
                {"attempt", attempts_++},
                {"session", session_},
                {"logs", run_.paths.logs().string()},
                {"saves", saves},
                {"is_checked", progress_.awaits_landing()}};
  int first_rank = 0;
  for (const auto& [node, size] : attempt_.node_sizes) {
    start["node"] = node;
    start["first_rank"] = std::exchange(first_rank, first_rank + size);
    tell(node, start);
  }
  job_.progress.reports.entered(
      {.replica = replica_, .instance = attempt_.instance, .epoch = attempts_});
  if (attempts_ > 1 && !progress_.awaits_landing())
    warn_once("the restart is not checked, since no optimizer step of all ranks was seen");
}

void GroupSupervisor::on_landing(const Landing& landing) {
  const bool is_accepted = !progress_.awaits_landing();
  tell_all({{"kind", "verdict"}, {"accepted", is_accepted}});
  if (!is_accepted) {
    return refuse(fmt::format(
        "wrong resume: {}. It was stopped after one step. {}; or accept this with "
        "--resume-check=warn, or begin a new run with --start-anew",
        landing.text,
        landing.kind == Landing::Kind::starts_over
            ? "Name the arguments that make it resume, as in --resume='--resume_from {out/step_*}'"
            : "Save the model and the optimizer in full precision, and load both on every rank"));
  }
  if (check_ == Check::after_restart && landing.kind != Landing::Kind::checked)
    refuse("check failed: " + landing.text);
}

// Each rank names its next step boundary and waits there; all then save at the last of these.
void GroupSupervisor::request_save() {
  if (!attempt_.can_save())
    return warn_once("this script cannot be asked to save, so its own checkpoints count");
  const std::size_t saves = progress_.saved().size();
  if (attempt_.is_holding || std::exchange(attempt_.saves_before_request, saves) == saves) return;
  attempt_.is_holding = true;
  tell_all({{"kind", "hold"}});
}

void GroupSupervisor::tick(bool polls) {
  if (!runs() || attempt_.is_terminating) progress_.end_attempt();
  if (!runs()) return;
  if (!attempt_.is_terminating) leave_if_asked();
  advance_check();
  if (!attempt_.is_terminating && attempt_.failures.empty() && polls) poll();
}

// A move can wait for the script's next checkpoint, but a stop cannot.
void GroupSupervisor::leave_if_asked() {
  const bool stops = parts_.stops.is_stopping();
  const std::string move = stops ? "" : reason_to_move();
  if (!stops && move.empty()) return attempt_.saves_before_leaving.reset();
  if (progress_.count() > 0 && (stops || !progress_.has_peers())) {
    if (!attempt_.saves_before_leaving) attempt_.saves_before_leaving = progress_.saved().size();
    if (progress_.saved().size() == attempt_.saves_before_leaving) {
      request_save();
      if (!stops || attempt_.can_save()) return;
    }
  }
  attempt_.planned_end = move;
  terminate(job_.stop_signal);
}

std::string GroupSupervisor::reason_to_move() const {
  const auto& drained = parts_.cordon.drained();
  const auto is_drained = [&](const std::string& host) { return drained.contains(host); };
  if (!drained.empty() && std::ranges::any_of(parts_.groups.hosts(group()), is_drained))
    return "it leaves a drained host";
  if (run_.is_elastic_torchrun() && parts_.resizer.elastic_nodes() > nodes_)
    return "it takes in new nodes";
  return group().must_move ? "it leaves an unhealthy host" : "";
}

void GroupSupervisor::advance_check() {
  if (check_ == Check::none || attempt_.is_terminating || progress_.count() == 0) return;
  const auto& saved = progress_.saved();
  if (check_ == Check::before_restart) {
    if (saved.empty() && attempt_.can_save()) request_save();
    if (saved.empty()) return;
    if (std::cmp_less(progress_.step() - *saved.begin(), History::steps_compared)) return;
    check_ = Check::after_restart;
    attempt_.planned_end = "--check restarts it";
    terminate(SIGKILL);
  } else if (!progress_.is_comparing()) {
    check_ = Check::none;
    if (progress_.differences().empty()) return run_.journal.show("check passed; training goes on");
    refuse(fmt::format(
        "check failed: the resume changes the {}. Without --check that is only a warning",
        fmt::join(progress_.differences(), " and the ")));
  }
}

void GroupSupervisor::poll() {
  Stalls& stalls = attempt_.stalls;
  if (const auto finding = stalls.judge(progress_.count())) {
    run_.journal.warning(
        parts_.groups.size() > 1 ? fmt::format("replica {}: {}", replica_, *finding) : *finding);
    tell_all({{"kind", "stacks"}});
  }
  tell_all({{"kind", "poll"}});
  const std::chrono::seconds limit(number("hang-timeout"));
  if (limit.count() == 0 || progress_.count() == 0 || stalls.stalled() < limit) return;
  attempt_.failures.push_back({stalls.suspects().empty() ? 0 : *stalls.suspects().begin(),
                               stalls.suspects().empty() ? "hang, like all ranks" : "hang"});
  tell_all({{"kind", "stacks"}});
  terminate(SIGKILL);
}

void GroupSupervisor::refuse(std::string reason) {
  attempt_.refusal = std::move(reason);
  terminate(SIGKILL);  // a handler of SIGTERM might save the wrong state
}

void GroupSupervisor::terminate(int signal) {
  progress_.end_attempt();
  attempt_.is_killed |= signal == SIGKILL;
  if (!std::exchange(attempt_.is_terminating, true) || signal == SIGKILL)
    tell_all({{"kind", "terminate"}, {"signal", signal}});
}

void GroupSupervisor::on_attempt_end() {
  Stops& stops = parts_.stops;
  if (attempt_.has_clean_exits) progress_.on_clean_exit();
  advance_check();
  if (!attempt_.refusal.empty()) return stops.end({.reason = attempt_.refusal});
  if (stops.is_stopping()) return;
  if (!attempt_.planned_end.empty())
    return (void)parts_.groups.tell(
        group(), ReplicaLifecycle::Dismissed{attempt_.planned_end, /*is_planned=*/true});
  if (!attempt_.failures.empty()) return on_failure();
  if (check_ != Check::none)
    return stops.end({.reason = "not checked: --check needs a checkpoint with three optimizer "
                                "steps after it, but the script has ended"});
  if (progress_.awaits_landing() && !progress_.history().steps.empty())
    warn_once("the restart is not checked, since no optimizer step of all ranks was seen");
  job_.completed.insert(replica_);
}

void GroupSupervisor::on_failure() {
  const bool has_hung = attempt_.stalls.stalled() >= blamed_stall_min;
  const RankFailure first =
      first_cause(attempt_.failures, has_hung ? attempt_.stalls.suspects() : std::set<int>());
  const int node = attempt_.node_of[first.rank];
  const std::string host = parts_.groups.host(group(), node);
  const std::string cause = fmt::format("rank {} on '{}': {}", first.rank, host, first.cause);
  if (job_.said.insert(first.traceback).second) run_.journal.show(first.traceback);
  run_.journal.died(replica_, cause, now());
  const auto give_up = [&](const std::string& why) {
    const std::string reason = fmt::format("{}; {}. All ranks' output: teson logs {}", cause, why,
                                           run_.paths.dir.string());
    progress_.has_peers() ? parts_.stops.give_up(reason) : parts_.stops.end({.reason = reason});
  };
  // It may have been writing the result, and nobody is left to heal it.
  if (!job_.completed.empty() && progress_.count() > 0)
    return give_up("another group has finished");
  if (restarts_++ == number("max-restarts"))
    return give_up(fmt::format("--max-restarts {} is used up", restarts_ - 1));
  if (streak_.is_hopeless_after(first.cause, furthest_step_))
    return give_up(
        fmt::format("{} attempts failed without a new step, so the run ends", streak_.length()));
  // The script is the likelier cause, so a spare is preferred, but the host gets no record.
  failed_hosts_.insert(host);
  if (failed_hosts_.count(host) > 1) parts_.cordon.add(host, Cordon::Reason::suspect);
  group().injected = true;
  run_.workers.kill(replica_, node, SIGKILL);
}

}  // namespace teson::cluster::torchrun

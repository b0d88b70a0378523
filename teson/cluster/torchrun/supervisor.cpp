#include "teson/cluster/torchrun/supervisor.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/base/random.h"
#include "teson/cluster/control/mesh_workers.h"
#include "teson/cluster/control/parts.h"
#include "teson/cluster/telemetry/stack_groups.h"
#include "teson/cluster/torchrun/failures.h"
#include "teson/cluster/torchrun/links.h"
#include "teson/cluster/torchrun/options.h"
#include "teson/cluster/torchrun/progress.h"
#include "teson/cluster/torchrun/stalls.h"

namespace teson::cluster::torchrun {
namespace {

using Message = nlohmann::ordered_json;

constexpr std::size_t saves_offered_max = 64;
constexpr Duration blamed_stall_min = std::chrono::seconds(10);
constexpr Duration farewell_max = std::chrono::seconds(2);

class Listener final : public NodeObserver {
 public:
  using Handler = std::function<void(std::uint64_t, std::int32_t, const std::string&)>;
  explicit Listener(Handler handler) : handler_(std::move(handler)) {}
  void heard(std::uint64_t instance, std::int32_t node, const std::string& lines) override {
    handler_(instance, node, lines);
  }

 private:
  Handler handler_;
};

struct Attempt {
  std::uint64_t instance = 0;
  std::map<int, int> node_sizes{};
  std::vector<int> node_of{};  // by rank; empty until the ranks are started
  std::string master_address{};
  int master_port = 0;
  std::set<int> savers{};            // ranks whose framework saves on request
  std::vector<std::int64_t> held{};  // the boundary at which each waits for that request
  std::optional<std::size_t> saves_before_request{}, saves_before_leaving{};
  Stalls stalls{};
  std::map<int, std::string> stacks{};
  std::vector<RankFailure> failures{};
  std::string refusal{};      // why the run ends with this attempt
  std::string planned_end{};  // why it is restarted without a failure
  bool is_holding = false;
  bool is_terminating = false;
  bool is_killed = false;
  bool has_clean_exits = true;
  int nodes_ended = 0;

  int world_size() const { return static_cast<int>(node_of.size()); }
  bool can_save() const { return !savers.empty() && savers.size() == node_of.size(); }
};

class JobSupervisor final : public Supervisor {
 public:
  JobSupervisor(Parts& parts, MeshWorkers& workers, EventQueue& queue, Reports reports,
                Progress progress)
      : parts_(parts),
        workers_(workers),
        reports_(std::move(reports)),
        progress_(std::move(progress)),
        listener_(workers.system().host<NodeObserver>(
            "nodes", std::make_unique<Listener>(queue.relay(&JobSupervisor::on_lines, this)))) {}

  void tick() override;
  Instant deadline() const override { return next_poll_; }
  void on_signal(int signal) override { stop_signal_ = signal; }
  void finish() override;

 private:
  enum class Check : std::uint8_t { none, before_restart, after_restart };

  Group& group() { return parts_.groups[0]; }
  int number(const char* name) const {
    return parse_number<int>(option(run_.config, name)).value_or(0);
  }
  void tell(int node, const Message& message) {
    (void)links_->at(node).cast<&NodeLink::tell>(dump_json(message));
  }
  void tell_all(const Message& message) { (void)links_->cast<&NodeLink::tell>(dump_json(message)); }
  void warn_once(const std::string& text) {
    if (said_.insert(text).second) run_.journal.warning(text);
  }

  void on_lines(std::uint64_t instance, int node, const std::string& lines);
  void on_node_message(int node, const std::string& kind, JsonFields& message);
  void on_rank_message(int rank, const std::string& kind, JsonFields& message);
  void on_node_refusal(int node, const std::string& text);
  void start_ranks();
  void on_landing(const Landing& landing);
  void request_save();
  void leave_if_asked();
  void advance_check();
  void poll();
  void refuse(std::string reason);
  void terminate(int signal = SIGTERM);
  void on_attempt_end();
  void on_failure();

  Parts& parts_;
  const RunContext& run_ = parts_.context;
  MeshWorkers& workers_;
  const Reports reports_;
  Progress progress_;
  const actor::ActorRef<NodeObserver> listener_;
  std::optional<actor::ActorMesh<NodeLink>> links_;
  const std::uint64_t session_ = entropy64();
  Attempt attempt_;
  int attempts_ = 0;
  int restarts_ = 0;  // after failures of ranks
  Streak streak_;
  std::multiset<std::string> failed_hosts_;
  std::set<std::string> said_;
  Check check_ = number("check") == 1 ? Check::before_restart : Check::none;
  int stop_signal_ = SIGTERM;
  Instant next_poll_{};
};

void JobSupervisor::on_lines(std::uint64_t instance, int node, const std::string& lines) {
  if (parts_.stops.has_ended() || instance != group().instance) return;
  if (attempt_.instance != instance) attempt_ = {.instance = instance};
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

void JobSupervisor::on_node_message(int node, const std::string& kind, JsonFields& message) {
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

void JobSupervisor::on_rank_message(int rank, const std::string& kind, JsonFields& message) {
  const auto count = message.optional_whole<std::int64_t>("step").value_or(0);
  if (kind == "step" && attempt_.refusal.empty()) {
    if (const auto landing = progress_.on_step(message)) on_landing(*landing);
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
      run_.journal.show(group_stacks(std::exchange(attempt_.stacks, {})));
  } else if (kind == "failed") {
    attempt_.failures.push_back({rank, message.text("cause"), message.text("traceback")});
  } else if (kind == "exited") {
    attempt_.stalls.on_exit(rank);
    attempt_.has_clean_exits &= message.flag("clean");
    if (!message.flag("clean")) terminate();
  }
}

// Once the job has trained, the host is at fault: a spare may lack a mount or a GPU.
void JobSupervisor::on_node_refusal(int node, const std::string& text) {
  const std::string host = parts_.groups.host(group(), node);
  const std::string reason = fmt::format("on '{}': {}", host, text);
  if (!run_.first_commit)
    return parts_.stops.end_at_once({.reason = reason, .users_mistake = true});
  parts_.cordon.add(host, Cordon::Reason::suspect);
  parts_.groups.tell(group(), ReplicaLifecycle::Failed{{ErrorKind::failed, reason}});
  workers_.kill(0, node, SIGKILL);
}

void JobSupervisor::start_ranks() {
  for (const auto& [node, size] : attempt_.node_sizes)
    attempt_.node_of.insert(attempt_.node_of.end(), static_cast<std::size_t>(size), node);
  progress_.begin_attempt(attempt_.world_size());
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
  reports_.entered({.instance = attempt_.instance, .epoch = attempts_});
  if (attempts_ > 1 && !progress_.awaits_landing())
    warn_once("the restart is not checked, since no optimizer step of all ranks was seen");
}

void JobSupervisor::on_landing(const Landing& landing) {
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
void JobSupervisor::request_save() {
  if (!attempt_.can_save())
    return warn_once("this script cannot be asked to save, so its own checkpoints count");
  const std::size_t saves = progress_.saved().size();
  if (attempt_.is_holding || std::exchange(attempt_.saves_before_request, saves) == saves) return;
  attempt_.is_holding = true;
  tell_all({{"kind", "hold"}});
}

void JobSupervisor::tick() {
  // At random instants, or the polls might always meet the same phase of a step.
  const bool polls = now() >= next_poll_;
  if (polls)
    next_poll_ = now() + Stalls::poll_interval * static_cast<int>(50 + entropy64() % 101) / 100;
  if (!workers_.exist() || parts_.stops.has_ended()) return;
  if (!links_) links_ = workers_.mesh().spawn<NodeLink>("node", listener_);
  if (!group().is_training()) {
    if (parts_.stops.is_stopping()) parts_.stops.end_at_once({.kind = job::EndKind::stopped});
    return;
  }
  if (!attempt_.is_terminating) leave_if_asked();
  advance_check();
  if (!attempt_.is_terminating && attempt_.failures.empty() && polls) poll();
}

// A drain can wait for the script's next checkpoint, but a stop cannot.
void JobSupervisor::leave_if_asked() {
  const auto& drained = parts_.cordon.drained();
  const bool stops = parts_.stops.is_stopping();
  const auto is_drained = [&](const std::string& host) { return drained.contains(host); };
  if (!stops && (drained.empty() || std::ranges::none_of(parts_.groups.hosts(group()), is_drained)))
    return attempt_.saves_before_leaving.reset();
  if (!attempt_.saves_before_leaving) attempt_.saves_before_leaving = progress_.saved().size();
  if (progress_.count() > 0 && progress_.saved().size() == attempt_.saves_before_leaving) {
    request_save();
    if (!stops || attempt_.can_save()) return;
  }
  if (!stops) attempt_.planned_end = "it leaves a drained host";
  terminate(stop_signal_);
}

void JobSupervisor::advance_check() {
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

void JobSupervisor::poll() {
  Stalls& stalls = attempt_.stalls;
  if (const auto finding = stalls.judge(progress_.count())) {
    run_.journal.warning(*finding);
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

void JobSupervisor::refuse(std::string reason) {
  attempt_.refusal = std::move(reason);
  terminate(SIGKILL);  // a handler of SIGTERM might save the wrong state
}

void JobSupervisor::terminate(int signal) {
  attempt_.is_killed |= signal == SIGKILL;
  if (!std::exchange(attempt_.is_terminating, true) || signal == SIGKILL)
    tell_all({{"kind", "terminate"}, {"signal", signal}});
}

void JobSupervisor::on_attempt_end() {
  Stops& stops = parts_.stops;
  if (attempt_.has_clean_exits) progress_.on_clean_exit();
  advance_check();
  if (!attempt_.refusal.empty()) return stops.end({.reason = attempt_.refusal});
  if (stops.is_stopping()) return stops.end({.kind = job::EndKind::stopped});
  if (!attempt_.planned_end.empty())
    return (void)parts_.groups.tell(
        group(), ReplicaLifecycle::Dismissed{attempt_.planned_end, /*is_planned=*/true});
  if (!attempt_.failures.empty()) return on_failure();
  if (check_ != Check::none)
    return stops.end({.reason = "not checked: --check needs a checkpoint with three optimizer "
                                "steps after it, but the script has ended"});
  if (progress_.awaits_landing())
    warn_once("the restart is not checked, since no optimizer step of all ranks was seen");
  stops.end({.kind = job::EndKind::completed, .step = progress_.step()});
}

void JobSupervisor::on_failure() {
  const bool has_hung = attempt_.stalls.stalled() >= blamed_stall_min;
  const RankFailure first =
      first_cause(attempt_.failures, has_hung ? attempt_.stalls.suspects() : std::set<int>());
  const int node = attempt_.node_of[first.rank];
  const std::string host = parts_.groups.host(group(), node);
  const std::string cause = fmt::format("rank {} on '{}': {}", first.rank, host, first.cause);
  if (said_.insert(first.traceback).second) run_.journal.show(first.traceback);
  run_.journal.died(0, cause, now());
  const auto give_up = [&](const std::string& why) {
    parts_.stops.end({.reason = fmt::format("{}; {}. All ranks' output: teson logs {}", cause, why,
                                            run_.paths.dir.string())});
  };
  if (restarts_++ == number("max-restarts"))
    return give_up(fmt::format("--max-restarts {} is used up", restarts_ - 1));
  if (streak_.is_hopeless_after(first.cause, run_.step))
    return give_up(
        fmt::format("{} attempts failed without a new step, so the run ends", streak_.length()));
  // The script is the likelier cause, so a spare is preferred, but the host gets no record.
  failed_hosts_.insert(host);
  if (failed_hosts_.count(host) > 1) parts_.cordon.add(host, Cordon::Reason::suspect);
  group().injected = true;
  workers_.kill(0, node, SIGKILL);
}

void JobSupervisor::finish() {
  if (!run_.hosts.has_local_agent) return;
  const bool is_done =
      parts_.stops.outcome().kind == job::EndKind::completed || parts_.stops.time_is_over();
  const auto hosts = workers_.system().wait_hosts(workers_.host_names().size(), now());
  for (std::size_t each = 0; hosts && each < hosts->size(); ++each)
    (void)hosts->host(each)
        .spawn<JobEnd>("end")
        .within(farewell_max)
        .call<&JobEnd::ended>(is_done ? 0 : 1)
        .wait();
}

}  // namespace

Result<std::unique_ptr<Supervisor>> Supervisor::open(Parts& parts, MeshWorkers& workers,
                                                     EventQueue& queue, const Reports& reports) {
  TESON_TRY(Progress progress, Progress::open(parts.context, reports));
  return std::make_unique<JobSupervisor>(parts, workers, queue, reports, std::move(progress));
}

}  // namespace teson::cluster::torchrun

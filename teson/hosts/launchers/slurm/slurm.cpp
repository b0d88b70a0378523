#include "teson/hosts/launchers/slurm/slurm.h"

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <deque>
#include <optional>
#include <string_view>
#include <thread>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/append.h"
#include "teson/base/clock.h"
#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/hosts/log_files.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

constexpr std::size_t id_bytes_max = 4096;
constexpr Duration log_interval = std::chrono::milliseconds(200);
// squeue's manual asks programs to call it as seldom as they can.
constexpr Duration state_interval_min = std::chrono::seconds(1);
constexpr Duration state_interval_max = std::chrono::seconds(30);
constexpr Duration slurm_answer_max = std::chrono::seconds(10);
// How long agents wait for a controller before they take its node for lost.
constexpr int give_up_seconds = 60;
// Of a job whose controller is lost again and again.
constexpr int restarts_max = 100;
// Of what the job has printed before somebody looks.
constexpr std::size_t lines_before = 20;

// The job is told this long before its time limit at least, and that much earlier than its grace.
constexpr int notice_seconds_min = 90;
constexpr int notice_seconds_more = 20;
// They would hide a job or a node.
constexpr const char* filter_variables[] = {"SQUEUE_STATES",   "SQUEUE_PARTITION", "SQUEUE_USERS",
                                            "SQUEUE_ACCOUNT",  "SQUEUE_QOS",       "SQUEUE_NAMES",
                                            "SQUEUE_LICENSES", "SINFO_PARTITION"};
// They describe the tasks of the user's allocation, and srun would apply them to the agents.
constexpr const char* task_variables[] = {
    "SLURM_NTASKS",        "SLURM_NPROCS",         "SLURM_NTASKS_PER_NODE", "SLURM_NTASKS_PER_GPU",
    "SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK",   "SLURM_TRES_PER_TASK",   "SLURM_GPUS_PER_TASK",
    "SLURM_EXACT",         "SLURM_TASKS_PER_NODE", "SLURM_TRES_BIND",       "SLURM_GPU_BIND"};
// They name a Python outside the container.
constexpr const char* python_variables[] = {"TESON_PYTHON", "VIRTUAL_ENV", "CONDA_PREFIX"};
constexpr std::string_view script_ends = "teson: the batch script exits with status";

// SLURM tells the batch script alone that time is running out, and a shell that waits is woken by a
// signal. Whoever was told to end (130) or was killed (137) goes on in a new start of the job; but
// not when the job is being cancelled, nor for ever. Nodes can be excluded only once it is pending.
constexpr const char* batch_script = R"sh(#!/bin/sh
unset {filters}
export {notice_variable}={notice} {exclude_variable}={excluded_by_user}
trap 'echo "{ends} $?"' EXIT
trap 'kill -TERM $pid' TERM
{teson} train {config} {options} &
pid=$!
wait $pid
status=$?
while kill -0 $pid 2>/dev/null; do wait $pid; status=$?; done
case $status in 130 | 137) ;; *) exit $status ;; esac
trap '' TERM
[ "${{SLURM_RESTART_COUNT:-0}}" -lt {restarts} ] && [ "$(squeue --noheader --jobs=$SLURM_JOB_ID --format=%T)" = RUNNING ] &&
  scontrol requeue $SLURM_JOB_ID && [ -e {excluded} ] &&
  scontrol update JobId=$SLURM_JOB_ID ExcNodeList="$(cat {excluded})"
exit $status
)sh";

// SLURM tells the agents alone that a job is to make room for another; the first one passes it on
// to the batch script. An agent that is killed is started again, since srun would not do that. (A
// command in the background reads nothing by itself.)
constexpr const char* agent_script = R"sh(exec 3<&0
read -r owner
while :; do
  trap '' TERM
  {owner_variable}=$owner {agent} --give-up {give_up} <&3 &
  pid=$!
  trap '[ $SLURM_PROCID != 0 ] || scancel --batch --signal=TERM $SLURM_JOB_ID' TERM
  while wait $pid; status=$?; kill -0 $pid 2>/dev/null; do :; done
  [ $status -gt 128 ] || break
  sleep 1
done
[ $status != 3 ] || scontrol requeue $SLURM_JOB_ID)sh";

// Inside a container of srun's, the agents' script cannot call scancel, so a step outside does.
constexpr const char* preemption_script = R"sh(exec 3<&0
cat <&3 >/dev/null &
trap 'scancel --batch --signal=TERM $SLURM_JOB_ID' TERM
while kill -0 $! 2>/dev/null; do wait $!; done)sh";

template <std::size_t count>
std::vector<std::string> without(const char* const (&variables)[count],
                                 const std::vector<std::string>& command) {
  std::vector<std::string> words;
  for (const char* const name : variables) {
    if (std::getenv(name) != nullptr) append(words, {"-u", name});
  }
  if (!words.empty()) words.insert(words.begin(), "env");
  append(words, command);
  return words;
}

// Empty: it is over.
Result<std::string> state_of(const SlurmJobId& id) {
  std::vector<std::string> command{"squeue", "--noheader", "--jobs=" + id.number, "--format=%T %r"};
  if (!id.cluster.empty()) command.push_back("--clusters=" + id.cluster);
  auto state = ask_slurm(command);
  if (state && state->starts_with("CLUSTER: ")) {
    std::string_view rest = *state;
    take_line(rest);
    return std::string(rest);
  }
  // So long over that nobody knows it.
  if (!state && contains(state.error().message, "Invalid job id")) return "";
  return state;
}

// The partition's default is not known here.
std::optional<Duration> time_limit_of(const std::vector<std::string>& command) {
  std::string limit = variable("SBATCH_TIMELIMIT");
  for (const std::string& word : command) {
    if (word.starts_with("--time=")) limit = word.substr(word.find('=') + 1);
  }
  return parse_time_limit(limit);
}

// Whole nodes, since a task alone would get one CPU of each. GPUs must be asked for by name, or
// else steps get none. No job waits for nodes that would only stand by.
std::vector<std::string> allocation_options(const SlurmRequest& request) {
  const int fewest = request.nodes_min > 0 ? request.nodes_min : request.nodes;
  std::vector<std::string> options = {
      "--job-name=" + request.name, "--exclusive", "--mem=0", "--no-kill",
      fewest < request.nodes + request.spares
          ? fmt::format("--nodes={}-{}", fewest, request.nodes + request.spares)
          : fmt::format("--nodes={}", request.nodes)};
  if (request.gpus_per_node > 0)
    options.push_back(fmt::format("--gpus-per-node={}", request.gpus_per_node));
  std::vector<std::string> excluded = known_slurm_nodes(request.excluded);
  if (std::string list = excluded_nodes(request.options); !list.empty())
    excluded.push_back(std::move(list));
  for (const std::string& option : request.options) {
    if (!option.starts_with("--exclude=")) options.push_back(option);
  }
  if (!excluded.empty()) options.push_back(fmt::format("--exclude={}", fmt::join(excluded, ",")));
  return options;
}

// The step outlives any of its agents, also under a site's OOMKillStep. Releases before 24.11
// ignore that variable, but would reject the option. `nodes`: 0 for all. It must not be a range,
// on which slurmctld 22.05 can crash.
std::vector<std::string> srun_agents(int nodes, int gpus_per_node, const std::string& script,
                                     const Container& container = {}) {
  std::vector<std::string> words = {"env",
                                    "SLURM_OOM_KILL_STEP=0",
                                    "srun",
                                    "--no-kill",
                                    "--kill-on-bad-exit=0",
                                    "--wait=0",
                                    "--mpi=none",
                                    "--cpu-bind=none",
                                    "--overlap",
                                    "--ntasks-per-node=1",
                                    "--export=ALL"};
  if (nodes > 0) words.push_back(fmt::format("--nodes={}", nodes));
  if (gpus_per_node > 0) words.push_back(fmt::format("--gpus-per-node={}", gpus_per_node));
  append(words, container.srun_options());
  append(words, {"/bin/sh", "-c", "trap '' TERM INT HUP; " + container.preamble() + script});
  return without(task_variables, container ? without(python_variables, words) : words);
}

// To sbatch, % begins a pattern, unless the name has a backslash, which it then drops.
std::string as_file_pattern(const std::string& path) {
  const char special = contains(path, '\\') ? '\\' : '%';
  std::string pattern;
  for (const char c : path)
    pattern.append(c == special ? 2 : 1, c);
  return pattern;
}

// Of a job whose command has ended. It is known for some minutes, but how it ended only once its
// nodes are free.
std::optional<bool> was_cancelled(const std::string& mark) {
  const auto jobs =
      ask_slurm({"squeue", "--noheader", "--states=CANCELLED,COMPLETING", "--format=%T %k"});
  if (!jobs) return std::nullopt;
  if (contains(*jobs, "CANCELLED " + mark)) return true;
  if (!contains(*jobs, mark)) return false;
  return std::nullopt;
}

/// The value of " KEY=VALUE" in a line that scontrol prints, up to ` end`.
std::string_view value_of(std::string_view line, std::string_view key, std::string_view end) {
  const std::size_t found = line.find(key);
  if (found == line.npos) return {};
  line.remove_prefix(found + key.size());
  return line.substr(0, line.find(end));
}

Failure refusal(const Error& error) {
  if (contains(error.message, "Unable to contact")) return fail(error);
  return fail(
      ErrorKind::invalid,
      "SLURM refuses the job; check --nodes, --gpus-per-node and --sbatch. " + error.message);
}

std::filesystem::path id_file(const job::RunPaths& paths) {
  return paths.dir / "slurm.job";
}

std::filesystem::path log_file(const job::RunPaths& paths) {
  return paths.logs() / "slurm.log";
}

}  // namespace

std::string excluded_nodes(const std::vector<std::string>& options) {
  std::vector<std::string> lists;
  for (const std::string& option : options) {
    if (option.starts_with("--exclude=")) lists.push_back(option.substr(option.find('=') + 1));
  }
  return lists.empty() ? variable("SBATCH_EXCLUDE") : fmt::format("{}", fmt::join(lists, ","));
}

int slurm_nodes() {
  return parse_number<int>(variable("SLURM_JOB_NUM_NODES")).value_or(0);
}

int parse_gpus_per_node(std::string_view text) {
  std::optional<int> fewest;
  while (!text.empty()) {
    // "Nodes=n[1-2] CPU_IDs=0-95 Mem=0 GRES=gpu:h100:8(IDX:0-7),nvme:1"
    const std::string_view line = take_line(text);
    if (!contains(line, " CPU_IDs=")) continue;
    int gpus = 0;
    for (std::string_view rest = value_of(line, " GRES=", " "); !rest.empty();) {
      const std::string_view entry = take_until(rest, ',');
      const std::string_view count = entry.substr(0, entry.find('('));
      if (count.starts_with("gpu:"))
        gpus += parse_number<std::uint8_t>(count.substr(count.rfind(':') + 1)).value_or(0);
    }
    fewest = std::min(fewest.value_or(gpus), gpus);
  }
  return fewest.value_or(0);
}

Result<std::string> ask_slurm(const std::vector<std::string>& command) {
  return output_of(without(filter_variables, command), "", now() + slurm_answer_max);
}

std::vector<std::string> known_slurm_nodes(const std::set<std::string>& names) {
  if (names.empty()) return {};
  const std::string all = ask_slurm({"sinfo", "--noheader", "--Node", "--format=%N"}).value_or("");
  std::set<std::string> known;
  for (std::string_view rest = all; !rest.empty();) {
    if (std::string name(take_line(rest)); names.contains(name)) known.insert(std::move(name));
  }
  return {known.begin(), known.end()};
}

std::optional<SlurmJobId> parse_job_id(std::string_view text) {
  std::optional<SlurmJobId> id;
  while (!text.empty()) {
    std::string_view line = take_line(text);
    if (contains(line, ' ')) continue;
    const std::string_view number = take_until(line, ';');
    if (parse_number<std::uint32_t>(number)) id = {std::string(number), std::string(line)};
  }
  return id;
}

std::optional<Duration> parse_slurm_time(std::string_view text) {
  std::int64_t seconds = 0;
  for (const auto& [separator, unit] : {std::pair(':', 1), {':', 60}, {'-', 3600}, {'-', 86'400}}) {
    const std::size_t at = text.rfind(separator);
    const auto number = parse_number<std::uint16_t>(text.substr(at + 1));
    if (!number) return std::nullopt;
    seconds += std::int64_t{*number} * unit;
    if (at == std::string_view::npos) return std::chrono::seconds(seconds);
    text = text.substr(0, at);
  }
  return std::nullopt;
}

std::optional<Duration> parse_time_limit(std::string_view text) {
  // Unlike in squeue's output, a lone number is minutes, and after days come hours.
  std::string full(text);
  const std::ptrdiff_t colons_min = contains(full, '-') ? 2 : 1;
  while (std::ranges::count(full, ':') < colons_min)
    full += ":0";
  const auto limit = parse_slurm_time(full);
  if (!limit || *limit == Duration()) return std::nullopt;
  return std::chrono::ceil<std::chrono::minutes>(*limit);
}

std::string parse_last_address(std::string_view text) {
  constexpr std::string_view key = " NodeAddr=";
  const std::size_t last = text.rfind(key);
  return last == text.npos ? "" : std::string(value_of(text.substr(last), key, " "));
}

std::map<std::string, std::string> parse_drained_nodes(std::string_view text) {
  std::map<std::string, std::string> drained;
  while (!text.empty()) {
    const std::string_view line = take_line(text);
    const std::string_view name = value_of(line, "NodeName=", " ");
    const std::string_view state = value_of(line, " State=", " ");  // "MIXED+DRAIN", "FAILING"
    if (!contains(state, "DRAIN") && !contains(state, "FAIL")) continue;
    // "Reason=the fan is loud [root@2026-12-21T05:00:00]"
    const std::string_view reason = value_of(line, " Reason=", " [");
    drained.emplace(name, reason.empty() ? "no reason given" : reason);
  }
  return drained;
}

std::vector<AgentCommand> slurm_agents(const std::string& agent, const job::RunPaths& paths,
                                       int gpus_per_node, const Container& container) {
  const std::string script =
      fmt::format(fmt::runtime(agent_script), fmt::arg("owner_variable", owner_variable),
                  fmt::arg("agent", agent), fmt::arg("give_up", give_up_seconds));
  const AgentCommand agents{
      .where = fmt::format("the {} nodes of the SLURM job", slurm_nodes()),
      .words = srun_agents(slurm_nodes(), gpus_per_node, script, container),
      .log_file = paths.logs() / "hosts.log",
      // SLURM takes failed nodes out of the job, and refuses a step on more than are left.
      .words_again = [=] {
        const auto left = ask_slurm(
            {"squeue", "--noheader", "--jobs=" + variable("SLURM_JOB_ID"), "--format=%D"});
        return srun_agents(parse_number<int>(left.value_or("")).value_or(slurm_nodes()),
                           gpus_per_node, script, container);
      }};
  if (container.srun_options().empty()) return {agents};
  return {agents,
          {.where = "the step that listens for a preemption",
           .words = srun_agents(1, 0, preemption_script),
           .log_file = agents.log_file}};
}

// srun could make the job itself, but then --exclusive would leave each agent a single CPU.
AgentCommand slurm_agents_alone(const std::string& agent, const job::RunPaths& paths,
                                const SlurmRequest& request, const Container& container) {
  std::vector<std::string> words = {"salloc"};
  for (const auto& [variable, option] : {std::pair("SLURM_PARTITION", "partition"),
                                         {"SLURM_TIMELIMIT", "time"},
                                         {"SLURM_ACCOUNT", "account"},
                                         {"SLURM_QOS", "qos"},
                                         {"SLURM_RESERVATION", "reservation"},
                                         {"SLURM_CONSTRAINT", "constraint"},
                                         {"SLURM_GRES", "gres"},
                                         {"SLURM_GPUS", "gpus"},
                                         {"SLURM_GPUS_PER_NODE", "gpus-per-node"},
                                         {"SLURM_WCKEY", "wckey"}}) {
    if (const char* value = std::getenv(variable))
      words.push_back(fmt::format("--{}={}", option, value));
  }
  for (const auto& more : {allocation_options(request),
                           {"--comment=" + request.mark},
                           srun_agents(0, request.gpus_per_node, agent, container)})
    append(words, more);
  return {.where = fmt::format("the {} nodes of the SLURM job", request.nodes),
          .words = std::move(words),
          .log_file = paths.logs() / "hosts.log",
          .is_cancelled = [mark = request.mark] { return was_cancelled(mark); }};
}

std::filesystem::path slurm_exclude_file(const job::RunPaths& paths) {
  return paths.dir / "slurm.exclude";
}

BatchJob batch_job(const job::RunPaths& paths, const SlurmRequest& request) {
  std::string options = fmt::format("--nodes {}", request.nodes);
  for (const std::string& word : request.words)
    options += " " + shell_word(word);
  const auto notice = std::max<std::int64_t>(
      notice_seconds_min,
      std::chrono::ceil<std::chrono::seconds>(request.grace).count() + notice_seconds_more);
  // The values of --env travel in the environment, which a site's SBATCH_EXPORT may withhold.
  BatchJob job{.command = {"sbatch", "--parsable", "--requeue", "--export=ALL",
                           "--open-mode=append", fmt::format("--signal=B:TERM@{}", notice),
                           "--output=" + as_file_pattern(log_file(paths))},
               .notice = std::chrono::seconds(notice)};
  append(job.command, allocation_options(request));
  job.script =
      fmt::format(fmt::runtime(batch_script),
                  fmt::arg("filters", fmt::format("{}", fmt::join(filter_variables, " "))),
                  fmt::arg("notice_variable", notice_variable), fmt::arg("notice", notice),
                  fmt::arg("exclude_variable", exclude_variable),
                  fmt::arg("excluded_by_user", shell_word(excluded_nodes(request.options))),
                  fmt::arg("ends", script_ends), fmt::arg("teson", remote_teson()),
                  fmt::arg("config", shell_word(paths.config())), fmt::arg("options", options),
                  fmt::arg("restarts", restarts_max),
                  fmt::arg("excluded", shell_word(slurm_exclude_file(paths))));
  return job;
}

Result<void> check_batch_job(const BatchJob& job) {
  if (const auto limit = time_limit_of(job.command); limit && *limit <= job.notice) {
    return fail(ErrorKind::invalid,
                "a time limit of {:g} s leaves no time for a step, since {:g} s are kept "
                "for the last checkpoint; raise it (--sbatch=--time=…){}",
                to_seconds(*limit), to_seconds(job.notice),
                job.notice > std::chrono::seconds(notice_seconds_min)
                    ? ", or set cluster.grace_seconds to less"
                    : "");
  }
  std::vector<std::string> command = job.command;
  command.insert(command.begin() + 1, "--test-only");
  const auto tested = output_of(command, job.script);
  if (tested) return {};
  // Nodes that are down fail this test too, although the job could wait for them.
  const std::string& message = tested.error().message;
  for (const char* passing : {"not available", "are busy"}) {
    if (contains(message, passing)) return {};
  }
  return refusal(tested.error());
}

Result<std::unique_ptr<SubmittedJob>> SlurmJob::find(const job::RunPaths& paths) {
  const auto id = parse_job_id(read_file(id_file(paths), id_bytes_max).value_or(""));
  if (!id) return nullptr;
  TESON_TRY(const auto state, state_of(*id));
  if (state.empty()) return nullptr;
  return std::make_unique<SlurmJob>(*id, log_file(paths));
}

Result<std::unique_ptr<SubmittedJob>> SlurmJob::submit(const job::RunPaths& paths,
                                                       const BatchJob& job) {
  std::error_code code;
  std::filesystem::remove(slurm_exclude_file(paths), code);
  const auto answer = output_of(job.command, job.script);
  if (!answer) return refusal(answer.error());
  const auto id = parse_job_id(*answer);
  if (!id) {
    return fail(ErrorKind::failed,
                "expected a job id from sbatch; look for the job with squeue before you try "
                "again. It printed: " +
                    *answer);
  }
  TESON_TRY_VOID(write_file_atomic(id_file(paths),
                                   id->number + (id->cluster.empty() ? "" : ";" + id->cluster)));
  return std::make_unique<SlurmJob>(*id, log_file(paths));
}

std::string SlurmJob::cancel_command() const {
  return fmt::format("scancel {}{}", id_.cluster.empty() ? "" : "-M " + id_.cluster + " ",
                     id_.number);
}

Result<void> SlurmJob::follow(const std::stop_token& stop) const {
  LogFile log("", log_);
  std::deque<std::string> before;
  std::string state;
  bool over = false;
  Instant look = now();
  Duration interval = state_interval_min;
  while (true) {
    while (const LogLine* line = log.peek(over)) {
      if (line->text.starts_with(script_ends)) {
        look = now();
        interval = state_interval_min;
      }
      before.push_back(line->text);
      if (before.size() > lines_before) before.pop_front();
      log.pop();
    }
    for (; !before.empty(); before.pop_front())
      fmt::print("{}\n", console::shown(before.front()));
    std::fflush(stdout);
    if (over) return {};
    if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
    if (now() >= look) {
      look = now() + interval;
      interval = std::min(interval * 3 / 2, state_interval_max);
      const auto found = state_of(id_);
      over = found && found->empty();
      if (found && !over && *found != state) fmt::print("{}: {}\n", title(), *found);
      if (found) state = *found;
    }
    std::this_thread::sleep_for(log_interval);
  }
}

}  // namespace teson::hosts

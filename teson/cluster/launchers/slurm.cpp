#include "teson/cluster/launchers/slurm.h"

#include <cstdio>
#include <cstdlib>
#include <deque>
#include <optional>
#include <string_view>
#include <thread>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/clock.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/random.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/telemetry/log_files.h"

namespace teson::cluster {
namespace {

constexpr std::size_t id_bytes_max = 64;
constexpr Duration log_interval = std::chrono::milliseconds(200);
constexpr Duration state_interval = std::chrono::seconds(3);
constexpr Duration answer_max = std::chrono::seconds(10);
// How long agents wait for a controller before they take its node for lost.
constexpr int give_up_seconds = 60;
// Of a job whose controller is lost again and again.
constexpr int restarts_max = 100;
// Of what the job has printed before somebody looks.
constexpr std::size_t lines_before = 20;

// In braces come teson, the run's configuration, options and restarts_max. SLURM tells the batch
// script alone that time is running out, and a shell that waits is woken by a signal. Whoever was
// told to end (130) or was killed (137) goes on in a new start of the job; but not when the job is
// being cancelled, nor for ever.
constexpr const char* batch_script = R"sh(#!/bin/sh
trap 'kill -TERM $pid' TERM
{} train {} {} &
pid=$!
wait $pid
status=$?
while kill -0 $pid 2>/dev/null; do wait $pid; status=$?; done
case $status in 130 | 137) ;; *) exit $status ;; esac
[ "${{SLURM_RESTART_COUNT:-0}}" -lt {} ] && [ "$(squeue --noheader --jobs=$SLURM_JOB_ID --format=%T)" = RUNNING ] &&
  scontrol requeue $SLURM_JOB_ID
exit $status
)sh";

// In braces come the agent and give_up_seconds. SLURM tells the agents alone that a job is to make
// room for another; the first one passes it on to the batch script. (A command in the background
// reads nothing by itself.)
constexpr const char* agent_script = R"sh(exec 3<&0
{} --give-up {} <&3 &
pid=$!
trap '[ $SLURM_PROCID != 0 ] || scancel --batch --signal=TERM $SLURM_JOB_ID' TERM
while wait $pid; status=$?; kill -0 $pid 2>/dev/null; do :; done
[ $status != 3 ] || scontrol requeue $SLURM_JOB_ID)sh";

// Empty: it is over.
Result<std::string> state_of(const std::string& id) {
  auto state = output_of({"squeue", "--noheader", "--jobs=" + id, "--format=%T %r"});
  // So long over that nobody knows it.
  if (!state && state.error().message.find("Invalid job id") != std::string::npos) return "";
  return state;
}

// No job waits for nodes that would only stand by.
std::string with_spares(int nodes, int spares) {
  return spares > 0 ? fmt::format("{}-{}", nodes, nodes + spares) : std::to_string(nodes);
}

AgentCommand srun_agents(const std::vector<std::string>& options, const std::string& nodes,
                         const std::string& script, const job::RunPaths& paths) {
  AgentCommand command{.where = fmt::format("the {} nodes of the SLURM job", nodes),
                       .words = {"srun", "--no-kill", "--kill-on-bad-exit=0", "--mpi=none",
                                 "--cpu-bind=none", fmt::format("--nodes={}", nodes)},
                       .log_file = paths.logs() / "hosts.log"};
  command.words.insert(command.words.end(), options.begin(), options.end());
  command.words.insert(command.words.end(), {"sh", "-c", "trap '' TERM INT HUP; " + script});
  return command;
}

// Of a job whose command has ended. It is known for some minutes, but how it ended only once its
// nodes are free.
std::optional<bool> was_cancelled(const std::string& mark) {
  const auto jobs =
      output_of({"squeue", "--noheader", "--states=CANCELLED,COMPLETING", "--format=%T %k"}, "",
                now() + answer_max);
  if (!jobs) return std::nullopt;
  if (jobs->find("CANCELLED " + mark) != std::string::npos) return true;
  if (jobs->find(mark) == std::string::npos) return false;
  return std::nullopt;
}

/// The value of " KEY=VALUE" in a line that scontrol prints, up to ` end`.
std::string_view value_of(std::string_view line, std::string_view key, std::string_view end) {
  const std::size_t found = line.find(key);
  if (found == line.npos) return {};
  line.remove_prefix(found + key.size());
  return line.substr(0, line.find(end));
}

std::filesystem::path id_file(const job::RunPaths& paths) {
  return paths.dir / "slurm.job";
}

std::filesystem::path log_file(const job::RunPaths& paths) {
  return paths.logs() / "slurm.log";
}

}  // namespace

int slurm_nodes() {
  const char* nodes = std::getenv("SLURM_JOB_NUM_NODES");
  return nodes ? std::atoi(nodes) : 0;
}

// A node's name need not be known to anybody else, and to find that out takes seconds.
std::string slurm_last_node() {
  const char* list = std::getenv("SLURM_JOB_NODELIST");  // "node[1-3,7]"
  if (list == nullptr) return "";
  const std::string nodes =
      output_of({"scontrol", "show", "node", "--oneliner", list}).value_or("");
  constexpr std::string_view key = " NodeAddr=";
  const std::size_t last = nodes.rfind(key);
  if (last == std::string::npos) return "";
  const std::size_t begin = last + key.size();
  return nodes.substr(begin, nodes.find(' ', begin) - begin);
}

std::vector<DrainedNode> parse_drained_nodes(std::string_view text) {
  std::vector<DrainedNode> drained;
  while (!text.empty()) {
    const std::string_view line = take_line(text);
    const std::string_view name = value_of(line, "NodeName=", " ");
    const std::string_view state = value_of(line, " State=", " ");  // "MIXED+DRAIN", "FAILING"
    if (state.find("DRAIN") == state.npos && state.find("FAIL") == state.npos) continue;
    // "Reason=the fan is loud [root@2026-12-21T05:00:00]"
    const std::string_view reason = value_of(line, " Reason=", " [");
    drained.push_back(
        {std::string(name), reason.empty() ? "no reason given" : std::string(reason)});
  }
  return drained;
}

std::vector<DrainedNode> slurm_drained_nodes(const std::set<std::string>& names) {
  if (names.empty()) return {};
  return parse_drained_nodes(output_of({"scontrol", "show", "node", "--oneliner",
                                        fmt::format("{}", fmt::join(names, ","))},
                                       "", now() + answer_max)
                                 .value_or(""));
}

bool can_submit_to_slurm() {
  return output_of({"sbatch", "--version"}).has_value();
}

AgentCommand slurm_agents(const std::string& agent, const job::RunPaths& paths) {
  const std::string script = fmt::format(agent_script, agent, give_up_seconds);
  return srun_agents({"--overlap", "--ntasks-per-node=1"}, std::to_string(slurm_nodes()), script,
                     paths);
}

AgentCommand slurm_agents_alone(const std::string& agent, const job::RunPaths& paths,
                                const std::string& name, int nodes, int spares) {
  // By this it is found again, though its number is not known here. Where nodes are a range, the
  // number of tasks must be left open: it is one a node.
  const std::string mark = fmt::format("{:016x}", entropy64());
  AgentCommand command =
      srun_agents({"--job-name=" + name, "--comment=" + mark, "--exclusive", "--mem=0"},
                  with_spares(nodes, spares), agent, paths);
  command.is_cancelled = [mark] { return was_cancelled(mark); };
  return command;
}

Result<std::optional<SlurmJob>> SlurmJob::find(const job::RunPaths& paths) {
  const auto id = read_file(id_file(paths), id_bytes_max);
  if (!id) return std::nullopt;
  TESON_TRY(const auto state, state_of(*id));
  if (state.empty()) return std::nullopt;
  return SlurmJob(*id, log_file(paths));
}

Result<SlurmJob> SlurmJob::submit(const job::RunPaths& paths, const std::string& name, int nodes,
                                  int spares, const std::vector<std::string>& words) {
  std::string options = fmt::format("--nodes {}", nodes);
  for (const std::string& word : words)
    options += " " + shell_word(word);
  const std::string script =
      fmt::format(batch_script, remote_teson(), shell_word(paths.config()), options, restarts_max);
  // Whole nodes: a task alone would get one processor of each.
  TESON_TRY(const auto id, output_of({"sbatch", "--parsable", "--job-name=" + name, "--exclusive",
                                      "--mem=0", "--nodes=" + with_spares(nodes, spares),
                                      "--no-kill", "--requeue", "--open-mode=append",
                                      "--signal=B:TERM@90", "--output=" + log_file(paths).string()},
                                     script));
  // "ID;CLUSTER" where there are several.
  const std::string number = id.substr(0, id.find(';'));
  TESON_TRY_VOID(write_file_atomic(id_file(paths), number));
  return SlurmJob(number, log_file(paths));
}

Result<void> SlurmJob::follow(const std::stop_token& stop) const {
  LogFile log("", log_);
  std::deque<std::string> before;
  std::string state;
  bool over = false;
  Instant look = now();
  while (true) {
    while (const LogLine* line = log.peek(over)) {
      before.push_back(line->text);
      if (before.size() > lines_before) before.pop_front();
      log.pop();
    }
    for (; !before.empty(); before.pop_front())
      fmt::print("{}\n", before.front());
    std::fflush(stdout);
    if (over) return {};
    if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
    if (now() >= look) {
      look = now() + state_interval;
      const auto found = state_of(id_);
      over = found && found->empty();
      if (found && !over && *found != state) fmt::print("SLURM job {}: {}\n", id_, *found);
      if (found) state = *found;
    }
    std::this_thread::sleep_for(log_interval);
  }
}

}  // namespace teson::cluster

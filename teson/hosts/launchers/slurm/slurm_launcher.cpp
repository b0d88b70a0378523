#include "teson/hosts/launchers/slurm/slurm_launcher.h"

#include <chrono>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/contains.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/hosts/launchers/slurm/slurm.h"
#include "teson/hosts/programs.h"
#include "teson/net/socket.h"

namespace teson::hosts {
namespace {

constexpr Duration srun_answer_max = std::chrono::seconds(10);

SlurmRequest slurm_request(const HostsWanted& wanted, const std::string& run,
                           const std::set<std::string>& excluded) {
  return {.name = run,
          .nodes = wanted.count,
          .nodes_min = wanted.count_min,
          .spares = wanted.spares,
          .gpus_per_node = wanted.gpus_per_node,
          .options = wanted.batch_options,
          .excluded = excluded,
          .mark = wanted.job_mark};
}

BatchJob batch_job_of(const Submission& submission) {
  const auto& run = submission.config.run;
  SlurmRequest request = slurm_request(submission.hosts, run.name, submission.excluded);
  request.grace = submission.grace;
  request.words = submission.words;
  return batch_job({run.dir}, request);
}

std::string job_id() {
  return variable("SLURM_JOB_ID");
}

class SlurmLauncher final : public Launcher {
 public:
  std::string name() const override { return "SLURM"; }
  std::vector<std::vector<std::string>> checkup_commands() const override {
    return {{"sinfo", "--version"}, {"sinfo", "--noheader", "--format=%P: %D nodes, gres %G"}};
  }

  bool takes_batch_jobs() const override { return output_of({"sbatch", "--version"}).has_value(); }

  Result<void> check(const HostsWanted& hosts) const override {
    for (const std::string& option : hosts.batch_options) {
      if (!option.starts_with("--") || option.size() == 2) {
        return fail(ErrorKind::invalid,
                    "--sbatch: expected one long option with its value, such as "
                    "--sbatch=--partition=gpu; found '{}'",
                    option);
      }
      const std::string name = option.substr(0, option.find('='));
      if (name.starts_with("--container")) {
        return fail(ErrorKind::invalid,
                    "--sbatch: in a container the controller could not reach SLURM; "
                    "move {0} to --container='{0}=…'",
                    name);
      }
      if (name == "--export" && !option.starts_with("--export=ALL") && !hosts.variables.empty())
        return fail(ErrorKind::invalid,
                    "--sbatch: {} would withhold the values of --env; leave it out", option);
      for (const char* own : {"--nodes", "--output", "--error", "--signal", "--wrap", "--array"}) {
        if (name != own) continue;
        return fail(ErrorKind::invalid, "--sbatch: leave out {}; teson train decides that itself",
                    name);
      }
    }
    return {};
  }

  Result<std::unique_ptr<SubmittedJob>> find(const Submission& submission) const override {
    return SlurmJob::find({submission.config.run.dir});
  }

  Result<std::string> describe(const Submission& submission) const override {
    const BatchJob job = batch_job_of(submission);
    TESON_TRY_VOID(check_batch_job(job));
    return fmt::format("{} <<'END'\n{}END\n", shell_command(job.command), job.script);
  }

  Result<std::unique_ptr<SubmittedJob>> submit(const Submission& submission) const override {
    return SlurmJob::submit({submission.config.run.dir}, batch_job_of(submission));
  }

  AgentCommand agents_alone(const std::string& agent, const job::RunPaths& paths,
                            const std::string& run, const HostsWanted& hosts,
                            const std::set<std::string>& excluded) const override {
    return slurm_agents_alone(agent, paths, slurm_request(hosts, run, excluded), hosts.container);
  }

  std::unique_ptr<Scheduler> job_of_agents(const HostsWanted& hosts) const override {
    return salloc_scheduler(hosts.job_mark, hosts.batch_options);
  }

  Result<std::map<std::string, std::string>> drained_nodes(
      const std::set<std::string>& names) const override {
    if (names.empty()) return {};
    const std::string list = fmt::format("{}", fmt::join(names, ","));
    return ask_slurm({"scontrol", "show", "node", "--oneliner", list}).map(parse_drained_nodes);
  }

  bool is_inside() const override {
    return !job_id().empty() || nodes() > 0 || !node_name().empty() || !array_task().empty();
  }

  std::unique_ptr<Scheduler> own_job(const job::RunPaths& paths) const override {
    return job_id().empty() ? nullptr : slurm_scheduler(job_id(), paths);
  }

  int nodes() const override { return slurm_nodes(); }

  std::vector<AgentCommand> agents(const std::string& agent, const job::RunPaths& paths,
                                   const HostsWanted& hosts) const override {
    return slurm_agents(agent, paths, hosts.gpus_per_node, hosts.container);
  }

  // A node's name need not be known to anybody else, and to find that out takes seconds.
  std::string last_node() const override {
    const std::string list = variable("SLURM_JOB_NODELIST");  // "node[1-3,7]"
    if (list.empty()) return "";
    return parse_last_address(
        output_of({"scontrol", "show", "node", "--oneliner", list}).value_or(""));
  }

  int allocated_gpus(bool on_all_nodes) const override {
    if (!job_id().empty() && on_all_nodes) {
      const auto job = ask_slurm({"scontrol", "--details", "show", "job", job_id()});
      if (const int gpus = parse_gpus_per_node(job.value_or("")); gpus > 0) return gpus;
    }
    return parse_number<int>(variable("SLURM_GPUS_ON_NODE")).value_or(0);
  }

  std::string node_name() const override { return variable("SLURMD_NODENAME"); }
  std::string array_task() const override { return variable("SLURM_ARRAY_TASK_ID"); }

  // SLURM itself takes five minutes by default to notice a lost node. A living srun logs this
  // connection as an error.
  bool has_lost_console() const override {
    const auto srun = net::Address::parse(fmt::format("tcp:{}:{}", variable("SLURM_SRUN_COMM_HOST"),
                                                      variable("SLURM_SRUN_COMM_PORT")));
    return srun && !net::connect(*srun, now() + srun_answer_max);
  }

  // SLURM does not end a job of --no-kill whose batch host is lost.
  void release_orphaned_job(bool has_work_left) const override {
    const std::string job = job_id();
    if (!has_lost_console()) return;
    const auto state = ask_slurm({"scontrol", "show", "job", job});
    if (!state)
      return console::tell_message("srun is gone, so end or requeue this SLURM job yourself: " +
                                   state.error().message);
    // A requeue would revive a job that was cancelled, and one of salloc has no batch host.
    for (const char* const field : {"JobState=RUNNING", "BatchFlag=1"})
      if (!contains(*state, field)) return;
    if (!has_work_left || !ask_slurm({"scontrol", "requeue", job}))
      (void)ask_slurm({"scancel", "--state=RUNNING", job});
  }

  // A job with further nodes is likely to have --no-kill.
  std::string release_warning(int training_nodes) const override {
    if (nodes() <= training_nodes || ask_slurm({"scontrol", "--version"})) return "";
    return "scontrol does not run here, so with --no-kill, the SLURM job would outlast the run if "
           "its batch host failed. Mount SLURM's commands, or leave out --no-kill";
  }
};

}  // namespace

std::unique_ptr<const Launcher> slurm_launcher() {
  return std::make_unique<SlurmLauncher>();
}

}  // namespace teson::hosts

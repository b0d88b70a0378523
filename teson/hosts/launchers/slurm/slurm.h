#pragma once

#include <filesystem>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <stop_token>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/hosts/launchers/agents.h"
#include "teson/hosts/launchers/container.h"
#include "teson/hosts/launchers/launcher.h"
#include "teson/hosts/launchers/scheduler.h"
#include "teson/job/run_folder.h"

namespace teson::hosts {

/// In a job that Tesón has submitted: the nodes that its user has excluded.
inline constexpr const char* exclude_variable = "TESON_EXCLUDED_NODES";

/// Nodes of the SLURM job that this process belongs to; 0: it belongs to none.
int slurm_nodes();

/// The fewest GPUs on a node of a job, from what `scontrol --details show job` prints.
int parse_gpus_per_node(std::string_view text);

/// These read what `scontrol show node --oneliner` prints: where SLURM reaches the last node, and
/// the nodes that get no new jobs, with the reasons.
std::string parse_last_address(std::string_view text);
std::map<std::string, std::string> parse_drained_nodes(std::string_view text);

struct SlurmJobId {
  std::string number;
  std::string cluster;  ///< empty unless there are several
};
/// Finds "NUMBER[;CLUSTER]" in the output of `sbatch --parsable`, to which sites add banners.
std::optional<SlurmJobId> parse_job_id(std::string_view text);

/// Reads "[[DAYS-]HOURS:]MINUTES:SECONDS" as squeue prints it. Unset for "UNLIMITED" and the like.
std::optional<Duration> parse_slurm_time(std::string_view text);

/// Reads a value of sbatch's --time, rounded up to minutes as SLURM does. Unset for no limit.
std::optional<Duration> parse_time_limit(std::string_view text);

/// Judges a partition by sinfo's lines of "NODE STATE".
Scheduler::Supply parse_supply(const std::string& text, int nodes,
                               const std::set<std::string>& unwanted);

/// Runs one of SLURM's queries, without the user's SQUEUE_* and SINFO_* filters, for at most 10 s.
Result<std::string> ask_slurm(const std::vector<std::string>& command);

/// Those of `names` that SLURM knows, since it refuses to exclude any other.
std::vector<std::string> known_slurm_nodes(const std::set<std::string>& names);

/// What a run asks of SLURM.
struct SlurmRequest {
  std::string name;
  int nodes = 0;
  int nodes_min = 0;  ///< that the job can start with; 0: `nodes`
  int spares = 0;
  int gpus_per_node = 0;
  std::vector<std::string> options;  ///< the user's, which override ours
  std::set<std::string> excluded;
  Duration grace{};                ///< that a stop with a checkpoint is expected to take
  std::vector<std::string> words;  ///< further options of `teson train`
  std::string mark;  ///< the comment by which a job of salloc is found, whose number is not known
};

/// The commands that run `agent`, a host agent in words for a shell, on each node of this process's
/// job. If all agents but not the job's controller are left, they have the job requeued.
std::vector<AgentCommand> slurm_agents(const std::string& agent, const job::RunPaths& paths,
                                       int gpus_per_node, const Container& container);

/// The same in a job of their own, which ends with the command. It has the spares if they are free
/// at once.
AgentCommand slurm_agents_alone(const std::string& agent, const job::RunPaths& paths,
                                const SlurmRequest& request, const Container& container);

/// The sbatch command and its script, which runs `teson train` for the folder's configuration.
struct BatchJob {
  std::vector<std::string> command;
  std::string script;
  Duration notice{};  ///< how long before its time limit it is signalled
};
BatchJob batch_job(const job::RunPaths& paths, const SlurmRequest& request);
/// `invalid` if SLURM would refuse it, or its time limit is within the notice. Submits nothing.
Result<void> check_batch_job(const BatchJob& job);

/// The nodes that the batch script excludes when it requeues the job.
std::filesystem::path slurm_exclude_file(const job::RunPaths& paths);

/// The nodes that the user excludes by these options or by SBATCH_EXCLUDE, as a list for --exclude.
std::string excluded_nodes(const std::vector<std::string>& options);

std::unique_ptr<Scheduler> slurm_scheduler(std::string job, job::RunPaths paths);
/// For the job of slurm_agents_alone, seen from outside. To "requeue" it, the caller starts another
/// session. The destructor cancels what is left of the job.
std::unique_ptr<Scheduler> salloc_scheduler(std::string mark,
                                            const std::vector<std::string>& options);

/// A run as a SLURM job, seen from a machine that can submit one. The job is requeued when its
/// controller is lost or told to end, and resumes.
class SlurmJob final : public SubmittedJob {
 public:
  /// Of the run in this folder, if it waits, runs or is about to run again.
  static Result<std::unique_ptr<SubmittedJob>> find(const job::RunPaths& paths);
  static Result<std::unique_ptr<SubmittedJob>> submit(const job::RunPaths& paths,
                                                      const BatchJob& job);
  SlurmJob(SlurmJobId id, std::filesystem::path log) : id_(std::move(id)), log_(std::move(log)) {}

  std::string title() const override { return "SLURM job " + id_.number; }
  std::string cancel_command() const override;
  Result<void> follow(const std::stop_token& stop) const override;

 private:
  SlurmJobId id_;
  std::filesystem::path log_;
};

}  // namespace teson::hosts

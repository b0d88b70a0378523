#pragma once

#include <filesystem>
#include <optional>
#include <set>
#include <stop_token>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/cluster/launchers/agents.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {

/// Nodes of the SLURM job that this process belongs to; 0: it belongs to none.
int slurm_nodes();

/// Where SLURM reaches the last of them: another one than this, if there are several. Empty if it
/// does not say.
std::string slurm_last_node();

/// Whether jobs can be submitted from here: sbatch is there.
bool can_submit_to_slurm();

/// A node that gets no new jobs, since somebody has said so: a person, or a check of the site.
struct DrainedNode {
  std::string name;
  std::string reason;  ///< in their words
  bool operator==(const DrainedNode&) const = default;
};
/// Those of these nodes. None if SLURM does not answer in 10 s.
std::vector<DrainedNode> slurm_drained_nodes(const std::set<std::string>& names);
/// The same from what `scontrol show node --oneliner` prints.
std::vector<DrainedNode> parse_drained_nodes(std::string_view text);

/// The command that runs `agent`, a host agent in words for a shell, on each node of this process's
/// job. If all agents but not the job's controller are left, they have the job requeued.
AgentCommand slurm_agents(const std::string& agent, const job::RunPaths& paths);

/// The same on so many nodes of a job of their own, which ends with the command; on more if they
/// are free at once.
AgentCommand slurm_agents_alone(const std::string& agent, const job::RunPaths& paths,
                                const std::string& name, int nodes, int spares);

/// A run as a SLURM job, seen from a machine that can submit one. The job is requeued when its
/// controller is lost or told to end, and resumes.
class SlurmJob {
 public:
  /// Of the run in this folder, if it waits, runs or is about to run again.
  static Result<std::optional<SlurmJob>> find(const job::RunPaths& paths);
  /// Submits `teson train` for the folder's configuration on so many nodes, with these further
  /// options.
  /// Partition, time limit and so on are sbatch's own variables (SBATCH_PARTITION, …).
  static Result<SlurmJob> submit(const job::RunPaths& paths, const std::string& name, int nodes,
                                 int spares, const std::vector<std::string>& words);

  const std::string& id() const { return id_; }
  /// Shows what the job prints from now on, until it has ended or `stop` is requested (`aborted`).
  Result<void> follow(const std::stop_token& stop) const;

 private:
  SlurmJob(std::string id, std::filesystem::path log) : id_(std::move(id)), log_(std::move(log)) {}
  std::string id_;
  std::filesystem::path log_;
};

}  // namespace teson::cluster

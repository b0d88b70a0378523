#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <stop_token>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/agents.h"
#include "teson/hosts/launchers/scheduler.h"
#include "teson/hosts/script_files.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::hosts {

/// What a scheduler is to run: `teson train` for a configuration, or else `teson run`.
struct Submission {
  struct ActorProgram {
    std::string module;   ///< empty for a script
    std::string source;   ///< of the script
    std::string options;  ///< of `teson run`, quoted for a shell
  };

  HostsWanted hosts;
  job::Config config;  ///< an actor program has only run.name
  std::vector<std::string>
      words{};       ///< further options of `teson train`, or the program's arguments
  Duration grace{};  ///< that a stop with a checkpoint is expected to take
  std::set<std::string> excluded{};  ///< bad nodes

  // These are for nodes that share no folder with this machine.
  ScriptFiles code{};
  std::uint64_t digest = 0;  ///< tells the job from that of another run of the same name
  std::optional<ActorProgram> program{};
};

/// A job that waits or runs, seen from a machine that can submit one. The scheduler starts the job
/// again when its controller is lost, and the run then resumes.
class SubmittedJob {
 public:
  virtual ~SubmittedJob() = default;
  /// As in "SLURM job 12".
  virtual std::string title() const = 0;
  virtual std::string cancel_command() const = 0;
  /// Shows what the job prints from now on, until it has ended or `stop` is requested (`aborted`).
  virtual Result<void> follow(const std::stop_token& stop) const = 0;
};

/// All that Tesón knows of one cluster scheduler. Each scheduler has a folder beside this file,
/// and a line in launchers.cpp. The defaults describe a machine without a scheduler, so a subclass
/// overrides only what its scheduler has. Calls may wait for the scheduler for some seconds.
/// Threads: any.
class Launcher {
 public:
  virtual ~Launcher() = default;

  /// As people write it.
  virtual std::string name() const { return ""; }
  /// Commands whose answers `teson doctor` shows. The first one fails without the scheduler.
  virtual std::vector<std::vector<std::string>> checkup_commands() const { return {}; }

  // From a machine that submits jobs.

  /// Whether it can run batch jobs for this machine, on nodes that share the run's folder.
  virtual bool takes_batch_jobs() const { return false; }
  /// `invalid` for options of this scheduler with which no job could work.
  virtual Result<void> check(const HostsWanted&) const { return {}; }
  /// The GPUs that each node of a submitted job gets.
  virtual int gpus_per_node(const HostsWanted& hosts) const { return hosts.gpus_per_node; }
  /// The run's job, or null if it has none that waits or runs.
  virtual Result<std::unique_ptr<SubmittedJob>> find(const Submission&) const { return nullptr; }
  /// What `submit` would give the scheduler, without secrets. `invalid` if it would be refused.
  virtual Result<std::string> describe(const Submission&) const { return ""; }
  virtual Result<std::unique_ptr<SubmittedJob>> submit(const Submission&) const { return nullptr; }
  /// For --from-here: runs `agent`, a host agent in words for a shell, on the nodes of a new job,
  /// which ends with the command.
  virtual AgentCommand agents_alone(const std::string& /*agent*/, const job::RunPaths&,
                                    const std::string& /*run*/, const HostsWanted&,
                                    const std::set<std::string>& /*excluded*/) const {
    return {};
  }
  /// That job. To "requeue" it, the caller starts another session. Its destructor cancels it.
  virtual std::unique_ptr<Scheduler> job_of_agents(const HostsWanted&) const { return nullptr; }
  /// Those of these nodes that a person, or a check of the site, has drained, with the reasons.
  virtual Result<std::map<std::string, std::string>> drained_nodes(
      const std::set<std::string>&) const {
    return {};
  }

  // From inside a job.

  /// Whether this process runs on one of the scheduler's nodes.
  virtual bool is_inside() const { return false; }
  /// This process's job, or null.
  virtual std::unique_ptr<Scheduler> own_job(const job::RunPaths&) const { return nullptr; }
  /// Whether the scheduler itself starts the agents, and replaces a lost controller. The old
  /// controller may then live on for a while.
  virtual bool keeps_processes() const { return false; }
  /// The nodes of the allocation, if the controller is to start agents on them; otherwise 0.
  virtual int nodes() const { return 0; }
  /// The commands that run `agent` on each of these nodes.
  virtual std::vector<AgentCommand> agents(const std::string& /*agent*/, const job::RunPaths&,
                                           const HostsWanted&) const {
    return {};
  }
  /// The address of the last of these nodes, or an empty string.
  virtual std::string last_node() const { return ""; }
  /// The GPUs of the allocation on this node, or on each node, which need not include this one.
  virtual int allocated_gpus(bool /*on_all_nodes*/) const { return 0; }
  /// Whether the job was submitted with GPUs, which this process may not see.
  virtual bool has_requested_gpus() const { return false; }
  /// Where this node's agent lists its GPUs for a controller that cannot see them.
  virtual std::optional<std::filesystem::path> gpu_listing() const { return std::nullopt; }
  /// The scheduler's name for this node, if it has one. Several nodes may be one machine.
  virtual std::string node_name() const { return ""; }
  /// Tells this task from the others of a job array.
  virtual std::string array_task() const { return ""; }

  // When a node of the job is lost.

  /// An agent calls the result every second, from one thread, and tells it whether it has a run.
  virtual std::function<void(bool has_run)> lost_node_watch() const {
    return [](bool) {};
  }
  /// A line for the user if this agent was restarted because it ran out of memory.
  virtual std::optional<std::string> restart_notice() const { return std::nullopt; }
  /// Whether the process that collected this one's output is gone. Ask only after a loss.
  virtual bool has_lost_console() const { return false; }
  /// Ends a job that would outlast its first node, or requeues it if the run `has_work_left`.
  virtual void release_orphaned_job(bool /*has_work_left*/) const {}
  /// A warning if a job that trains on `nodes` may need that release, and cannot get it.
  virtual std::string release_warning(int /*nodes*/) const { return ""; }
};

}  // namespace teson::hosts

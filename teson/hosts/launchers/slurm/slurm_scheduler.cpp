#include <algorithm>
#include <chrono>
#include <sstream>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/log.h"
#include "teson/hosts/launchers/slurm/slurm.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

/// The number after `key` in scontrol's output, as in "GraceTime=60" and "KillWait  = 30 sec".
int number_after(const std::string& text, std::string_view key) {
  const std::size_t equals = text.find('=', text.find(key));
  int number = 0;
  if (equals != std::string::npos) std::istringstream(text.substr(equals + 1)) >> number;
  return number;
}

/// Of a job, by squeue's format; empty if it has none, or SLURM does not answer.
std::string job_field(const std::string& job, const std::string& format) {
  if (job.empty()) return "";
  const std::string value =
      ask_slurm({"squeue", "--noheader", "--jobs=" + job, "--format=" + format}).value_or("");
  return value == "(null)" ? "" : value;
}

/// In the job's partition, without the `unwanted` nodes and those of the list `excluded`.
Result<Scheduler::Supply> partition_supply(const std::string& job, int nodes,
                                           std::set<std::string> unwanted,
                                           const std::string& excluded) {
  if (!excluded.empty()) {
    std::istringstream names(ask_slurm({"scontrol", "show", "hostnames", excluded}).value_or(""));
    for (std::string name; names >> name;)
      unwanted.insert(name);
  }
  TESON_TRY(const std::string listed,
            ask_slurm({"sinfo", "--noheader", "--Node", "--partition=" + job_field(job, "%P"),
                       "--format=%N %T"}));
  return parse_supply(listed, nodes, unwanted);
}

class SallocScheduler final : public Scheduler {
 public:
  SallocScheduler(std::string mark, std::string excluded)
      : mark_(std::move(mark)), excluded_(std::move(excluded)) {}
  SallocScheduler(const SallocScheduler&) = delete;
  SallocScheduler& operator=(const SallocScheduler&) = delete;

  // An salloc that waits for a lost node is killed, and its job would keep the other nodes.
  ~SallocScheduler() override {
    if (const std::string id = job(); !id.empty()) (void)ask_slurm({"scancel", id});
  }

  Renewal renewal() const override { return Renewal::requeue; }
  Result<Supply> find_nodes(int nodes, const std::set<std::string>& bad) override {
    const std::string id = job();
    if (id.empty()) return fail(ErrorKind::failed, "SLURM does not list the job");
    return partition_supply(id, nodes, bad, excluded_);
  }
  std::optional<Duration> time_left() override { return parse_slurm_time(job_field(job(), "%L")); }

 private:
  /// It is looked up each time, since a job that was preempted has a successor.
  std::string job() const {
    const std::string jobs = ask_slurm({"squeue", "--noheader", "--me",
                                        "--states=PENDING,CONFIGURING,RUNNING", "--format=%i %k"})
                                 .value_or("");
    const std::size_t end = jobs.find(" " + mark_);
    if (end == std::string::npos) return "";
    const std::size_t begin = jobs.rfind('\n', end) + 1;
    return jobs.substr(begin, end - begin);
  }

  const std::string mark_;
  const std::string excluded_;
};

class SlurmScheduler final : public Scheduler {
 public:
  SlurmScheduler(std::string job, job::RunPaths paths)
      : job_(std::move(job)), paths_(std::move(paths)) {}

  // Somebody else's script may not expect to be run again.
  Renewal renewal() const override {
    return notice() > Duration() ? Renewal::requeue : Renewal::none;
  }

  Result<Supply> find_nodes(int nodes, const std::set<std::string>& bad) override {
    return partition_supply(job_, nodes, bad, variable(exclude_variable));
  }

  void exclude(const std::set<std::string>& bad) override {
    if (renewal() != Renewal::requeue) return;
    std::vector<std::string> nodes = known_slurm_nodes(bad);
    if (std::string list = variable(exclude_variable); !list.empty())
      nodes.push_back(std::move(list));
    const auto written =
        write_file_atomic(slurm_exclude_file(paths_), fmt::format("{}", fmt::join(nodes, ",")));
    if (!written) log_warning("slurm", "bad nodes are not excluded: {}", written.error().message);
  }

  std::optional<Duration> time_left() override { return parse_slurm_time(job_field(job_, "%L")); }

  std::optional<Limit> eviction_limit() override {
    if (std::exchange(has_asked_, true)) return eviction_limit_;
    const auto partition =
        ask_slurm({"scontrol", "show", "partition", "--oneliner", job_field(job_, "%P")});
    if (!partition || contains(*partition, "PreemptMode=OFF")) return std::nullopt;
    const std::string site = ask_slurm({"scontrol", "show", "config"}).value_or("");
    return eviction_limit_ = {std::chrono::seconds(number_after(*partition, "GraceTime") +
                                                   number_after(site, "KillWait")),
                              "the partition's GraceTime plus KillWait",
                              "Ask the administrators to raise GraceTime"};
  }

 private:
  const std::string job_;
  const job::RunPaths paths_;
  bool has_asked_ = false;
  std::optional<Limit> eviction_limit_;
};

}  // namespace

Scheduler::Supply parse_supply(const std::string& text, int nodes,
                               const std::set<std::string>& unwanted) {
  std::istringstream lines(text);
  std::set<std::string> all;
  std::set<std::string> usable;
  for (std::string name, state; lines >> name >> state;) {
    if (unwanted.contains(name)) continue;
    all.insert(name);
    const auto is = [&state](const char* word) { return state.starts_with(word); };
    // A star marks a node that does not respond.
    if (!state.ends_with('*') && !is("down") && !is("drain") && !is("fail") && !is("inval"))
      usable.insert(name);
  }
  if (std::ssize(usable) >= nodes) return Scheduler::Supply::enough;
  return std::ssize(all) >= nodes ? Scheduler::Supply::down : Scheduler::Supply::too_few;
}

std::unique_ptr<Scheduler> salloc_scheduler(std::string mark,
                                            const std::vector<std::string>& options) {
  return std::make_unique<SallocScheduler>(std::move(mark), excluded_nodes(options));
}

std::unique_ptr<Scheduler> slurm_scheduler(std::string job, job::RunPaths paths) {
  return std::make_unique<SlurmScheduler>(std::move(job), std::move(paths));
}

}  // namespace teson::hosts

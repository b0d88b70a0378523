#include "teson/controller/session/check_script.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <set>
#include <sstream>
#include <string>
#include <system_error>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/unseeded.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::controller {
namespace {

constexpr std::int64_t default_steps = 8;
// One each for the kill, for the witness, and for the replacement's own work.
constexpr std::int64_t rejoin_steps = 3;

// Returns the last step. The script may end sooner, and it stops only between iterations.
Result<std::int64_t> run_up_to(job::Config config, const SessionOptions& options,
                               std::int64_t step) {
  config.train.steps = step;
  console::tell("check: up to step {}\n", step);
  TESON_TRY(const hosts::ExitStatus status, run_session(config, options));
  if (status != hosts::ExitStatus::done) return fail(ErrorKind::aborted, "asked to stop");
  TESON_TRY(const auto summary, job::read_summary(job::RunPaths{config.run.dir}.summary()));
  return summary.steps;
}

// Returns nothing if the runs are equal. Halfway, only the steps so far are compared.
Result<std::string> first_difference(const job::RunPaths& plain, const job::RunPaths& restarted,
                                     bool is_halfway) {
  TESON_TRY(const auto left, job::read_step_records(plain.metrics()));
  TESON_TRY(const auto right, job::read_step_records(restarted.metrics()));
  for (std::size_t i = 0; i < std::min(left.size(), right.size()); ++i) {
    for (const auto& [name, field] :
         {std::pair("loss", &job::StepRecord::loss),
          std::pair("learning rate", &job::StepRecord::learning_rate),
          std::pair("gradient norm", &job::StepRecord::gradient_norm)}) {
      const auto was = fmt::format("{}", left[i].*field);
      const auto is = fmt::format("{}", right[i].*field);
      if (was != is)
        return fmt::format("the {} of step {} is {} instead of {}", name, left[i].step, is, was);
    }
  }
  if (is_halfway) return std::string();
  TESON_TRY(const auto first, job::read_summary(plain.summary()));
  TESON_TRY(const auto second, job::read_summary(restarted.summary()));
  return first.weights_sha256 == second.weights_sha256 ? "" : "the last weights differ";
}

// Runs the script without Tesón, and returns how that differs from the finished run `plain`.
Result<std::string> compare_with_python(const job::Config& plain) {
  TESON_TRY(const auto python, hosts::model_python(plain));
  auto words = data::python_command("teson.launch.command", python);
  words.push_back(plain.run.dir);
  std::string verdict = hosts::output_of(words).value_or("");
  if (verdict.empty()) verdict = "was not compared, since the script fails or ends early there";
  console::tell("check: plain python {}\n", verdict);
  return verdict;
}

Result<void> compare_runs(job::Config config, SessionOptions options,
                          const std::filesystem::path& folder) {
  std::int64_t limit = config.train.steps == job::steps_unknown
                           ? default_steps
                           : std::max<std::int64_t>(config.train.steps, 2);
  config.checkpoint.dir.clear();
  job::Config plain = config;
  plain.run.dir = folder / "plain";
  plain.cluster.replicas = plain.cluster.min_replicas = plain.cluster.shards = 1;
  if (plain.cluster.expert_parallel) plain.cluster.expert_parallel = 1;
  SessionOptions alone;
  alone.hosts.gpus_per_node = options.hosts.gpus_per_node;
  alone.keeps_replicas = true;
  TESON_TRY(std::int64_t steps, run_up_to(plain, alone, limit));
  std::int64_t half = steps / 2;
  if (steps > limit) {  // An iteration has many steps, and a rejoin takes several iterations.
    half = steps;
    limit = steps * (1 + rejoin_steps);
    alone.start_anew = true;
    TESON_TRY(steps, run_up_to(plain, alone, limit));
  }
  if (steps < 2) return fail(ErrorKind::invalid, "--check needs a script of at least two steps");

  TESON_TRY(const std::string verdict, compare_with_python(plain));
  config.run.dir = folder / "restarted";
  const auto faults = std::exchange(options.faults, {});
  TESON_TRY(half, run_up_to(config, options, half));
  if (half == steps)
    return fail(ErrorKind::invalid, "--check found no iteration to restart at; raise --stop-at");
  TESON_TRY(std::string difference,
            first_difference({plain.run.dir}, {config.run.dir}, /*is_halfway=*/true));
  if (!difference.empty()) {
    return fail(ErrorKind::invalid,
                "check failed: before any restart, {} as on one worker. The script "
                "depends on the time, the process, or the order of its microbatches; "
                "use job.once() or --in-order. Both runs are in '{}'",
                difference, folder.string());
  }
  options.faults = faults;
  const bool rejoins = config.cluster.replicas > 1 && half + rejoin_steps <= steps;
  if (rejoins) {
    config.cluster.min_replicas = config.cluster.replicas;  // The others wait for the replacement.
    options.faults.push_back(fmt::format("kill:replica=1,step={}", half + 1));
  }
  if (const auto resumed = run_up_to(config, options, limit); !resumed) {
    if (resumed.error().kind == ErrorKind::aborted) return Failure(resumed.error());
    return fail(ErrorKind::invalid, "check failed: " + resumed.error().message);
  }
  TESON_TRY(difference, first_difference({plain.run.dir}, {config.run.dir}, /*is_halfway=*/false));
  if (difference.empty() && verdict.starts_with("DIFFERS")) {
    return fail(ErrorKind::invalid,
                "check failed: the restart has changed no bit, but plain python {}. "
                "Probably a microbatch uses spectral norm, which sees only "
                "its own pass here. Move that between steps, or use `teson torchrun`",
                verdict);
  }
  if (difference.empty()) {
    fmt::print("check passed: the restart after step {} has changed no bit{}\nplain python {}\n",
               half,
               rejoins ? ", nor has a live rejoin"
                       : ". A live rejoin was not tried: it takes --replicas 2 and five steps",
               verdict);
    return {};
  }
  return fail(ErrorKind::invalid,
              "check failed: with a restart after step {}, {}. The script has state "
              "that is neither in its Trainer nor passed to job.keep(), or depends on "
              "the time or the process. Both runs are in '{}'",
              half, difference, folder.string());
}

// A real run must not take the check's files for its own. python/teson/launch/files/read_only.py
// has listed them. A folder stays if anything else is in it.
void remove_created_files(const std::filesystem::path& folder) {
  std::istringstream list(read_file(folder / "created").value_or(""));
  std::set<std::string, std::greater<>> paths;
  for (std::string path; std::getline(list, path, '\0');)
    paths.insert(path);
  std::error_code code;
  for (const std::string& path : paths)
    std::filesystem::remove(path, code);
}

}  // namespace

Result<hosts::ExitStatus> check_script(const job::Config& config, SessionOptions options) {
  std::error_code code;
  std::string folder = std::filesystem::absolute(job::run_dir(config)).lexically_normal().string();
  if (folder.ends_with('/')) folder.pop_back();
  folder += ".check-XXXXXX";
  std::filesystem::create_directories(std::filesystem::path(folder).parent_path(), code);
  if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make", folder, errno);
  ::setenv("TESON_NO_TRACKERS", "1", 1);
  ::setenv("TESON_CHECK", fmt::to_string(config.cluster.replicas * config.cluster.shards).c_str(),
           1);
  options.start_anew = false;
  options.monitor = {};
  job::Config seeded = config;  // All runs of the check must have the same seed.
  choose_seed(seeded, std::nullopt);
  const auto compared = compare_runs(seeded, options, folder);
  remove_created_files(folder);
  if (!compared && compared.error().kind == ErrorKind::aborted)
    return hosts::ExitStatus::interrupted;
  TESON_TRY_VOID(compared);
  std::filesystem::remove_all(folder, code);
  return hosts::ExitStatus::done;
}

}  // namespace teson::controller

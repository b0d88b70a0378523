#include "teson/controller/session/session_end.h"

#include <algorithm>
#include <cstdio>
#include <string>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/installed_torch.h"
#include "teson/job/serves_calls.h"
#include "teson/report/page.h"

namespace teson::controller {
namespace {

// A few lines of what the model has learnt.
void show_sample(const job::Config& config, const job::RunPaths& paths) {
  if (config.train.generate_tokens == 0) return;
  fmt::print("\nthe model continues \"{}\":\n\n", console::printable(config.train.generate_prompt));
  std::fflush(stdout);
  const auto ended = hosts::worker_command({"generate", job::checkpoint_dir(config).string(),
                                            config.train.generate_prompt,
                                            fmt::format("{}", config.train.generate_tokens), "0.8",
                                            "0.95", "0", "1", "text", config.data.prepared})
                         .and_then(hosts::run_child);
  if (!ended) console::tell_message(ended.error().message);
  fmt::print("\nmore of it: {} generate {} --prompt \"…\"\n",
             (hosts::program_folder() / "teson").string(), paths.dir.string());
}

// The page is a help to look at the run, and no part of it.
void make_report(const job::RunPaths& paths, std::int64_t steps, std::int64_t steps_before) {
  // It reads all steps, for which a short session of a long run should not keep its nodes.
  constexpr std::int64_t steps_read_anyway = 10'000, steps_read_per_new_step = 10;
  const std::int64_t furthest = std::max(steps, steps_before);
  if (furthest > steps_read_anyway + steps_read_per_new_step * (furthest - steps_before)) {
    std::error_code code;
    std::filesystem::remove(paths.report(), code);
    fmt::print("for a report: teson report {}\n", hosts::shell_command({paths.dir.string()}));
    return (void)std::fflush(stdout);
  }
  const auto written =
      report::make_page({paths.dir}, hosts::shell_command).and_then([&](const std::string& page) {
        return write_file_atomic(paths.report(), page);
      });
  if (!written) return console::tell_message(written.error().in("the report").message);
  fmt::print("report: {}\n", paths.report().string());
  std::fflush(stdout);
}

void show_summary(const job::Config& config, const job::RunEnd& end, job::Summary summary) {
  if (end.kind == job::EndKind::failed) {
    // After a script's own usage or traceback, an empty summary would only hide it.
    if (job::is_script(config) && summary.steps == 0) return;
    summary.reason.clear();  // the command ends with it
  }
  fmt::print("{}", recovery_policy(config).owns_ranks ? job::format_summary(summary)
                                                      : job::format_torchrun_summary(summary));
  if (end.kind == job::EndKind::stopped && summary.checkpoint_step > 0) {
    fmt::print("\nto resume from step {}, run the command again{}\n", summary.checkpoint_step,
               is_at_step_limit(config, end.step) ? " with a later --stop-at, or none" : "");
  }
  std::fflush(stdout);
}

}  // namespace

bool is_at_step_limit(const job::Config& config, std::int64_t step) {
  return job::is_script(config) && step >= config.train.steps;
}

std::optional<job::Summary> finished_before(const job::Config& config,
                                            const job::RunFolder& folder) {
  // Only a script with its own checkpoints knows whether work is left.
  if (!folder.existed() || !recovery_policy(config).owns_checkpoints) return std::nullopt;
  const auto summary = job::read_summary(folder.paths().summary());
  if (!summary) return std::nullopt;
  // A script that has ended has saved what it wants to keep. At train.steps it only stops.
  if (job::is_script(config) && summary->status == "completed") return *summary;
  if (summary->status != (job::is_script(config) ? "stopped" : "completed") ||
      summary->steps < config.train.steps)
    return std::nullopt;
  // Without its last checkpoint there is something to do.
  if (!has_checkpoint(config, summary->steps)) return std::nullopt;
  return *summary;
}

void tell_finished(const job::Config& config, const job::RunPaths& paths,
                   const job::Summary& summary, const job::FaultPlan& faults) {
  const auto unfired = job::unfired(paths.faults(), faults);
  if (job::is_script(config) && summary.status == "completed") {
    console::tell("this run's script has ended. To run it again from its start: --start-anew\n");
    if (const std::int64_t step = newest_checkpoint_step(config); step > 0)
      console::tell("To repeat only its end, and write its files: --rewind {}\n", step);
  } else if (job::is_script(config)) {
    console::tell("this run has done its {} steps. To train on, give a later --stop-at, or none\n",
                  summary.steps);
  } else {
    console::tell(
        "this run has done its {} steps. To train on, give more: --steps {}. To begin "
        "from nothing: --start-anew\n",
        summary.steps, 2 * summary.steps);
  }
  if (!unfired.empty()) console::tell("teson: {}\n", job::unfired_text(unfired));
  fmt::print("{}", job::format_summary(summary));
  std::fflush(stdout);
  show_sample(config, paths);
}

Result<hosts::ExitStatus> finish_session(const job::Config& config, const job::RunPaths& paths,
                                         RunJournal& journal, const job::RunEnd& end,
                                         bool time_is_over) {
  job::Summary summary;
  const auto written = journal.finish(end, summary);
  // As under torchrun, standard output has only what the ranks print.
  if (!recovery_policy(config).owns_ranks) ::dup2(STDERR_FILENO, STDOUT_FILENO);
  if (!is_checking()) {
    if (!job::serves_calls(config)) show_summary(config, end, summary);
    if (end.kind == job::EndKind::completed) show_sample(config, paths);
    make_report(paths, summary.steps, journal.committed_before());
  }
  // The result of a torchrun job is in the script's own files, and not in our records.
  if (end.kind != job::EndKind::failed && recovery_policy(config).owns_ranks)
    TESON_TRY_VOID(written);
  if (!written) console::tell_message(written.error().message);
  if (end.kind == job::EndKind::failed)
    return fail(end.users_mistake ? ErrorKind::invalid : ErrorKind::failed, end.reason);
  const bool is_at_limit = time_is_over || is_at_step_limit(config, end.step);
  if (end.kind == job::EndKind::stopped && !is_at_limit) return hosts::ExitStatus::interrupted;
  return hosts::ExitStatus::done;
}

}  // namespace teson::controller

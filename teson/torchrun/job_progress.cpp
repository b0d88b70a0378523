#include "teson/torchrun/job_progress.h"

#include <fstream>
#include <string>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/job/summary.h"

namespace teson::torchrun {
namespace {

constexpr auto history_file = "fingerprints.jsonl";

}  // namespace

History read_history(const job::RunPaths& paths) {
  History history;
  std::ifstream lines(paths.dir / history_file);
  for (std::string line; std::getline(lines, line);)
    history.read(line);
  return history;
}

Result<JobProgress> JobProgress::open(const controller::RunContext& run,
                                      controller::Supervisor::Reports reports) {
  const Settings settings = Settings::of(run.config);
  History history = read_history(run.paths);
  // The user has stopped a new run before its first checkpoint, and wants the earlier one back.
  if (settings.is_same_run && !history.notes.earlier_run.empty() && !history.may_have_saved()) {
    const std::string earlier = run.paths.dir / "earlier" / history.notes.earlier_run;
    TESON_TRY_VOID(run.journal.switch_run(earlier + "-undone", earlier));
    history = read_history(run.paths);
  }
  TESON_TRY(auto file,
            controller::RecordFile::open(run.journal.storage(), run.paths.dir / history_file));
  JobProgress progress{.journal = run.journal,
                       .settings = settings,
                       .reports = std::move(reports),
                       .file = std::move(file),
                       .history = std::move(history)};
  const auto& steps = progress.history.steps;
  Notes& notes = progress.history.notes;
  if (!notes.is_completed.has_value()) {
    // A session that was killed has left the summary of the one before.
    const auto summary = job::read_summary(run.paths.summary());
    notes.is_completed = summary && summary->status == "completed" && !steps.empty() &&
                         steps.back().step == summary->steps;
  }
  if (!steps.empty() && !run.hosts.is_takeover && !settings.is_same_run)
    progress.repetition = {.was_completed = *notes.is_completed};
  if (notes.began_ns == 0 && steps.empty()) {
    notes.began_ns = wall_ns();
    progress.record_notes(/*is_durable=*/false);
  }
  return progress;
}

void JobProgress::record(const nlohmann::ordered_json& line, bool is_durable) {
  constexpr Duration sync_patience = std::chrono::seconds(3);
  auto written = file.write_line(dump_json(line));
  if (written && is_durable) written = file.sync(sync_patience);
  if (!written && !std::exchange(has_failed_to_record, true))
    journal.warning(job::Topic::not_checked,
                    "a later session may not recognize its checkpoint: " + written.error().message);
}

void JobProgress::record_notes(bool is_durable) {
  record(as_json(history.notes), is_durable);
}

// A group of torchft is healed by its peers, and never goes back.
void JobProgress::set_unfinished_step(std::int64_t step) {
  if (!settings.uses_torchft && std::exchange(history.notes.unfinished_step, step) != step)
    record_notes(/*is_durable=*/false);
}

void JobProgress::begin_new_run(const controller::RunContext& run, const std::string& label,
                                std::int64_t began_ns) {
  auto reopened = journal.switch_run(run.paths.dir / "earlier" / label).and_then([&] {
    return controller::RecordFile::open(journal.storage(), run.paths.dir / history_file);
  });
  if (reopened) {
    file = std::move(*reopened);
  } else {
    journal.warning(job::Topic::not_checked,
                    "the records of two runs are mixed: " + reopened.error().message);
  }
  repetition.reset();
  history = {.notes = {.began_ns = began_ns, .earlier_run = label, .seed = history.notes.seed}};
  record_notes(/*is_durable=*/true);
}

}  // namespace teson::torchrun

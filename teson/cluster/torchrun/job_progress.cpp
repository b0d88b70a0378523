#include "teson/cluster/torchrun/job_progress.h"

#include <fstream>
#include <string>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/job/summary.h"

namespace teson::cluster::torchrun {

Result<JobProgress> JobProgress::open(const RunContext& run, Reports reports) {
  const auto path = run.paths.dir / "fingerprints.jsonl";
  TESON_TRY(auto file, RecordFile::open(run.journal.storage(), path));
  JobProgress progress{
      .journal = run.journal, .reports = std::move(reports), .file = std::move(file)};
  std::ifstream lines(path);
  for (std::string line; std::getline(lines, line);)
    progress.history.read(line);
  // A session that was killed has left the summary of the one before.
  const auto& steps = progress.history.steps;
  const auto summary = job::read_summary(run.paths.summary());
  progress.was_completed = summary && summary->status == "completed" && !steps.empty() &&
                           steps.back().step == summary->steps;
  if (Notes& notes = progress.history.notes; notes.began_ns == 0 && steps.empty()) {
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
    journal.warning("a later session may not recognize its checkpoint: " + written.error().message);
}

void JobProgress::record_notes(bool is_durable) {
  record(as_json(history.notes), is_durable);
}

}  // namespace teson::cluster::torchrun

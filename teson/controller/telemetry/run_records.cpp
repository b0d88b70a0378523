#include "teson/controller/telemetry/run_records.h"

#include <array>
#include <utility>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/job/run_folder.h"

namespace teson::controller {
namespace {

Result<void> move_records(const job::RunPaths& from, const std::filesystem::path& to) {
  TESON_TRY_VOID(make_folders(to));
  // The script may keep files of its own in the run folder.
  const std::array records = {from.metrics(), from.events(),
                              from.ledger(),  from.dir / "fingerprints.jsonl",
                              from.summary(), from.report()};
  std::error_code code;
  for (const std::filesystem::path& file : std::filesystem::directory_iterator(from.dir, code)) {
    const bool is_record = contains(records, file) || is_own_event_file(file);
    if (is_record) std::filesystem::rename(file, to / file.filename(), code);
    if (code) return fail_errno("move", file, code.value());
  }
  return {};
}

}  // namespace

Result<void> RunRecords::exchange(const std::filesystem::path& aside,
                                  const std::filesystem::path& back) {
  const job::RunPaths paths{files_.folder};
  TESON_TRY_VOID(move_records(paths, aside));
  TESON_TRY_VOID(move_records({back}, paths.dir));
  TESON_TRY(files_.metrics, RecordFile::open(storage(), paths.metrics()));
  TESON_TRY(files_.events, RecordFile::open(storage(), paths.events()));
  TESON_TRY(files_.ledger, RecordFile::open(storage(), paths.ledger()));
  return {};
}

void RunRecords::write(const job::EventRecord& event) {
  note_outcome(files_.events.write_line(job::to_json(event)));
  if (event.step && event.loss) plot(*event.step, {{"validation_loss", *event.loss}});
}

void RunRecords::write(const job::StepRecord& step, const job::LedgerLine& ledger, bool goes_back) {
  note_outcome(files_.metrics.write_line(job::to_json(step)));
  note_outcome(files_.ledger.write_line(job::to_json(ledger)));
  if (goes_back) write_to_tensorboard(start_record(wall_ns(), step.step));
  std::vector<Scalar> scalars;
  for (const job::StepMetric& metric : job::step_metrics) {
    if (metric.has_curve && metric.is_in(step))
      scalars.push_back({metric.name, step.*metric.field});
  }
  scalars.push_back({"replicas", static_cast<double>(step.replicas)});
  plot(step.step, scalars);
}

void RunRecords::sync_steps() {
  note_outcome(files_.metrics.sync());
  note_outcome(files_.ledger.sync());
}

Result<void> RunRecords::finish() {
  auto synced = files_.events.sync();
  if (const auto missing = missing_lines(); missing > 0)
    tell_(fmt::format("teson: {} lines of the records are missing for good", missing));
  return synced;
}

void RunRecords::note_outcome(const Result<void>& written) {
  if (written && write_failed_ && missing_lines() == 0) {
    write_failed_ = false;
    tell_("teson: the records are written again; none is missing");
  }
  if (written || std::exchange(write_failed_, true)) return;
  if (storage().is_full()) return tell_("teson: " + written.error().message);
  tell_(fmt::format("teson: {}; training goes on, its records are kept until they can be written",
                    written.error().message));
}

std::int64_t RunRecords::missing_lines() const {
  return files_.metrics.missing() + files_.events.missing() + files_.ledger.missing();
}

void RunRecords::plot(std::int64_t step, const std::vector<Scalar>& scalars) {
  if (!std::exchange(tensorboard_tried_, true)) {
    storage().post([file = tensorboard_, folder = files_.folder] {
      *file = create_event_file(folder, wall_ns()).value_or(Fd());
    });
    write_to_tensorboard(start_record(wall_ns(), step));
  }
  write_to_tensorboard(scalar_record(wall_ns(), step, scalars));
}

// A second copy of the records: where it cannot be written, they tell of it.
void RunRecords::write_to_tensorboard(const std::string& record) {
  const auto write = [file = tensorboard_, record] {
    if (*file && !write_all(file->get(), record, {})) file->reset();
  };
  if (!storage().is_full()) storage().post(write, record.size());
}

}  // namespace teson::controller

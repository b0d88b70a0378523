#include "teson/controller/replay/recorded_run.h"

#include <algorithm>

#include "teson/base/file_exists.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/storage/rewind.h"

namespace teson::controller {

Result<RecordedRun> RecordedRun::read(const std::filesystem::path& dir) {
  RecordedRun run{.paths = {dir}};
  if (!file_exists(run.paths.config())) {
    return fail(ErrorKind::invalid, "'{}' holds no run; name a run's directory, such as runs/NAME",
                dir.string());
  }
  TESON_TRY(run.config, job::load_config(run.paths.config()));
  if (!recovery_policy(run.config).owns_checkpoints)
    return fail(ErrorKind::invalid,
                "a run of `teson torchrun` cannot be replayed or compared, since its script owns "
                "the checkpoints and the arithmetic");
  run.config.run.dir = std::filesystem::absolute(dir).string();
  TESON_TRY(run.steps, job::read_step_records(run.paths.metrics()));
  TESON_TRY(run.events, job::read_event_records(run.paths.events()));
  run.updates = job::UpdateNumbers(run.steps);
  run.updates.renumber(run.steps);
  run.updates.renumber(run.events);
  if (!run.steps.empty()) return run;
  return fail(ErrorKind::invalid, "the run in '{}' has committed no step; train it first",
              dir.string());
}

const job::StepRecord* RecordedRun::find(std::int64_t step) const {
  const auto found = std::ranges::lower_bound(steps, step, {}, &job::StepRecord::step);
  return found != steps.end() && found->step == step ? &*found : nullptr;
}

job::Config RecordedRun::config_at(std::int64_t step) const {
  std::size_t rewinds = 0, first_since = 0;  // since the step was last computed
  for (const job::EventRecord& event : events) {
    if (event.kind != job::EventKind::rewound) continue;
    ++rewinds;
    if (event.step < step) first_since = 0;
    if (event.step >= step && first_since == 0) first_since = rewinds;
  }
  if (first_since == 0) return config;
  const auto before =
      job::load_config(job::RunPaths{paths.dir / rewind_archive(first_since)}.config());
  return before ? with_amendments_of(*before, config) : config;
}

std::string RecordedRun::hardware_at(std::int64_t step) const {
  std::string hardware;
  for (const job::EventRecord& event : events) {
    if (event.kind == job::EventKind::hardware && event.step <= step) hardware = event.cause;
  }
  return hardware;
}

}  // namespace teson::controller

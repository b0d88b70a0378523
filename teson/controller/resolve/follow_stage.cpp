#include <algorithm>
#include <filesystem>
#include <string>

#include "teson/base/file_exists.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/data/job_data.h"
#include "teson/data/stages.h"
#include "teson/job/run_folder.h"
#include "teson/job/skipped_batches.h"
#include "teson/weights/open_checkpoint.h"

namespace teson::controller {
namespace {

Result<data::Stage> stage_until(const job::Config& config, const data::PreparedCorpus& corpus,
                                std::int64_t step) {
  TESON_TRY(const auto skipped, job::SkippedBatches::parse(config.data.skip_batches));
  const std::int64_t batches = step > 0 ? skipped.batch_of(step) : 0;
  return data::stage_after(config, corpus, static_cast<std::uint64_t>(batches));
}

// A branch keeps the earlier run's numbers of steps, while train.init_from counts from 1 again.
Result<void> go_on_after(Draft& draft, const job::Config& earlier, std::int64_t step) {
  job::Config& config = draft.config;
  const auto corpus = data::open_prepared(job::prepared_dir(earlier));
  if (!corpus && draft.branch) return fail(corpus.error());
  if (!corpus) {
    console::tell("data:   the corpus starts anew, since the tokens of '{}' are gone\n",
                  earlier.run.dir);
    return {};
  }
  TESON_TRY(auto stage, stage_until(earlier, *corpus, step));
  if (!draft.branch) stage.next_batch = 0;
  config.data.drawn = earlier.data.drawn;
  config.data.drawn.push_back(stage.text());
  TESON_TRY(const auto own, stage_until(config, draft.corpus->corpus, draft.branch ? step : 0));
  const auto shared = std::ranges::count_if(own.parts, [&](const data::Stage::Part& part) {
    return std::ranges::count(stage.parts, part.name, &data::Stage::Part::name) > 0;
  });
  console::tell("data:   {} of {} corpus entries go on where step {} of '{}' has left them\n",
                shared, own.parts.size(), step, earlier.run.dir);
  return {};
}

}  // namespace

Result<void> follow_earlier_stage(Draft& draft) {
  if (begins_stage(draft)) return go_on_after(draft, draft.branch->origin(), draft.branch->step());
  const job::TrainSection& train = draft.config.train;
  const std::string& from = train.init_from;
  if (from.empty() || draft.before || draft.is_resumed || !train.init_revision.empty()) return {};
  const auto checkpoint = weights::open_checkpoint(from, checkpoint::Verify::sizes);
  if (!checkpoint) return {};  // It is a model, and no run.
  TESON_TRY(auto earlier, job::parse_config(checkpoint->meta().config_text, from));
  if (!job::has_corpus(earlier)) return {};
  if (file_exists(job::RunPaths{from}.config())) earlier.run.dir = from;  // It may have moved.
  return go_on_after(draft, earlier, static_cast<std::int64_t>(checkpoint->meta().step));
}

}  // namespace teson::controller

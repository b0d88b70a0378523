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

namespace teson::cluster {
namespace {

Result<data::Stage> stage_until(const job::Config& config, const data::PreparedCorpus& corpus,
                                std::int64_t step) {
  TESON_TRY(const auto skipped, job::SkippedBatches::parse(config.data.skip_batches));
  TESON_TRY(const auto sampler,
            data::Sampler::make(corpus.train(), data::sampler_options(config, corpus)));
  return sampler.stage_after(step > 0 ? static_cast<std::uint64_t>(skipped.batch_of(step)) : 0);
}

}  // namespace

Result<void> follow_earlier_stage(Draft& draft) {
  job::Config& config = draft.config;
  const std::string& from = config.train.init_from;
  if (from.empty() || draft.before || draft.is_resumed || !config.train.init_revision.empty())
    return {};
  const auto checkpoint = weights::open_checkpoint(from, checkpoint::Verify::sizes);
  if (!checkpoint) return {};  // It is a model, and no run.
  TESON_TRY(auto earlier, job::parse_config(checkpoint->meta().config_text, from));
  if (!job::has_corpus(earlier)) return {};
  if (file_exists(job::RunPaths{from}.config())) earlier.run.dir = from;  // It may have moved.
  const auto corpus = data::open_prepared(job::prepared_dir(earlier));
  if (!corpus) {
    console::tell("data:   the corpus starts anew, since the tokens of '{}' are gone\n", from);
    return {};
  }
  const auto step = static_cast<std::int64_t>(checkpoint->meta().step);
  TESON_TRY(const auto stage, stage_until(earlier, *corpus, step));
  TESON_TRY(const auto own, stage_until(config, draft.corpus->corpus, 0));
  config.data.drawn = earlier.data.drawn;
  config.data.drawn.push_back(stage.text());
  const auto shared = std::ranges::count_if(own.parts, [&](const data::Stage::Part& part) {
    return std::ranges::count(stage.parts, part.name, &data::Stage::Part::name) > 0;
  });
  console::tell("data:   {} of {} corpus entries go on where step {} of '{}' has left them\n",
                shared, own.parts.size(), step, from);
  return {};
}

}  // namespace teson::cluster

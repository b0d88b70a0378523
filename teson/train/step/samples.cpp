#include "teson/train/step/samples.h"

#include "teson/base/append.h"
#include "teson/base/random.h"
#include "teson/data/job_data.h"

namespace teson::train {
namespace {

std::uint32_t number(int value) {
  return static_cast<std::uint32_t>(value);
}

}  // namespace

data::Batch batch_without_tokens(const job::BatchSection& shape, std::uint64_t step) {
  const std::size_t width = number(shape.sequence_length) + std::size_t{1};
  return {.rows = number(shape.sequences), .width = width, .step = step};
}

Result<Samples> Samples::open(const job::Config& config, const std::filesystem::path& prepared) {
  Samples samples(config.batch);
  TESON_TRY(samples.skipped_, job::SkippedBatches::parse(config.data.skip_batches));
  samples.seed_ = config.train.seed;
  samples.dataset_size_ = static_cast<std::uint64_t>(config.data.dataset_size.value_or(0));
  if (!job::has_corpus(config)) return samples;
  TESON_TRY(samples.corpus_, data::open_prepared(prepared));
  const data::PreparedCorpus& corpus = *samples.corpus_;
  TESON_TRY(samples.sampler_,
            data::Sampler::make(corpus.train(), data::sampler_options(config, corpus)));
  // Conversations of version 1 are ChatML, whatever template the model came with.
  if (corpus.manifest().version == 1 && corpus.train().masked()) return samples;
  TESON_TRY(const auto kept, data::kept_tokenizer_config(config));
  const data::Findings& found = corpus.manifest().findings;
  samples.tokenizer_config_ =
      kept.after_training(found.chat_template, found.stop_tokens, corpus.tokenizer()).json();
  return samples;
}

Result<data::Batch> Samples::read(std::int64_t step, int lane, int microbatch) const {
  const auto count = static_cast<std::uint64_t>(batch_of(step));
  if (sampler_) return sampler_->read(count, number(lane), number(microbatch));
  data::Batch batch = batch_without_tokens(batch_, count);
  batch.samples = ids(step, lane, microbatch);
  batch.lane = number(lane), batch.microbatch = number(microbatch);
  return batch;
}

Result<data::Batch> Samples::trial() const {
  if (!corpus_) return read(0, 0, 0);
  data::Batch batch = batch_without_tokens(batch_, 0);
  CounterRandom random({0});
  for (std::size_t i = 0; i < batch.rows * batch.width; ++i) {
    const auto token = random.below(corpus_->tokenizer().vocabulary_size());
    batch.tokens.push_back(static_cast<std::int64_t>(token));
    if (sampler_->options().layout.positions)
      batch.positions.push_back(static_cast<std::int64_t>(i % batch.width));
  }
  return batch;
}

std::vector<data::SampleId> Samples::ids(std::int64_t step, int lane, int microbatch) const {
  const auto count = static_cast<std::uint64_t>(batch_of(step));
  if (sampler_) return sampler_->samples_of(count, number(lane), number(microbatch));
  const auto pass = (count * number(batch_.lanes) + number(lane)) * number(batch_.microbatches) +
                    number(microbatch);
  std::vector<data::SampleId> ids;
  for (std::uint32_t row = 0; row < number(batch_.sequences); ++row) {
    const std::uint64_t draw = pass * number(batch_.sequences) + row;
    if (dataset_size_ == 0) {
      // Whatever a function gives is new each time: there is no second epoch.
      ids.push_back({.epoch = 0, .index = draw});
      continue;
    }
    // python/teson/training/models/batches.py draws the same samples.
    const std::uint64_t epoch = draw / dataset_size_;
    const data::Permutation order(dataset_size_, seed_, epoch);
    ids.push_back({.epoch = epoch, .index = order(draw % dataset_size_)});
  }
  return ids;
}

std::vector<data::SampleId> Samples::of_lane(std::int64_t step, int lane) const {
  std::vector<data::SampleId> all;
  for (int microbatch = 0; microbatch < batch_.microbatches; ++microbatch) {
    const auto some = ids(step, lane, microbatch);
    append(all, some);
  }
  return all;
}

}  // namespace teson::train

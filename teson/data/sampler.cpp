#include "teson/data/sampler.h"

#include <algorithm>
#include <cmath>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"

namespace teson::data {
namespace {

std::string too_long_advice(const PackingCounts& counts) {
  if (counts.dropped == 0) return "";
  return fmt::format(
      ". {} of {} conversations have no answer within batch.sequence_length; the longest has {} "
      "tokens",
      counts.dropped, counts.conversations, counts.longest);
}

}  // namespace

std::int64_t Batch::targets() const {
  auto count = static_cast<std::int64_t>(rows * (width - 1));
  for (std::size_t i = 0; i < tokens.size(); ++i)
    count -= i % width != 0 && tokens[i] < 0 ? 1 : 0;
  return count;
}

std::uint64_t sample_hash(std::span<const SampleId> ids) {
  return hash64(std::as_bytes(ids));
}

std::vector<MixturePart> make_mixture(const std::vector<std::uint64_t>& tokens,
                                      const std::vector<double>& weights) {
  std::vector<MixturePart> parts;
  for (std::size_t i = 0; i < weights.size(); ++i)
    parts.push_back({tokens.at(i), weights[i]});
  return parts;
}

Result<Sampler> Sampler::make(TokenStream tokens, const SamplerOptions& options) {
  TESON_CHECK(options.lanes > 0 && options.microbatches > 0 && options.rows > 0 &&
              options.sequence_length > 0);
  Sampler sampler(std::move(tokens), options);
  TESON_TRY_VOID(sampler.set_parts());
  TESON_TRY_VOID(sampler.follow_stages());
  if (const PackingCounts counts = sampler.packing(); sampler.samples_ == 0 && counts.dropped > 0)
    return fail(ErrorKind::invalid, "there is nothing to train on; raise batch.sequence_length" +
                                        too_long_advice(counts));
  if (options.layout.packs && sampler.samples_ < sampler.samples_per_step()) {
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "the training split packs into {} sequences, and one step needs {} (batch.lanes x "
            "microbatches x sequences); give it more data, or make the batch smaller{}",
            sampler.samples_, sampler.samples_per_step(), too_long_advice(sampler.packing())));
  }
  const std::uint64_t needed = sampler.samples_per_step() * options.sequence_length + 1;
  if (sampler.samples_ < sampler.samples_per_step()) {
    return fail(ErrorKind::invalid,
                fmt::format("the training split has {} tokens, one step needs {} ({} lanes x {} "
                            "microbatches x {} sequences x "
                            "{} tokens, and one more); give it more text, or make the batch or the "
                            "sequences smaller",
                            sampler.tokens_.size(), needed, options.lanes, options.microbatches,
                            options.rows, options.sequence_length));
  }
  return sampler;
}

Sampler::Sampler(TokenStream tokens, SamplerOptions options)
    : tokens_(std::move(tokens)), options_(std::move(options)) {}

Result<void> Sampler::set_parts() {
  const auto sequences_in = [&](std::uint64_t begin, std::uint64_t tokens) {
    return Sequences(tokens_, begin, begin + tokens, options_.sequence_length, options_.layout);
  };
  const std::vector<MixturePart>& parts = options_.parts;
  if (parts.empty()) {
    parts_.push_back({.sequences = sequences_in(0, tokens_.size()), .places = block_draws});
    samples_ = parts_.front().sequences.size();
    return {};
  }
  double total = 0, before = 0;
  for (const MixturePart& part : parts)
    total += part.weight;
  TESON_CHECK(total > 0 && parts.size() <= block_draws, total, parts.size());
  std::uint64_t token = 0, place = 0;
  for (std::size_t i = 0; i < parts.size(); ++i) {
    Sequences sequences = sequences_in(token, parts[i].tokens);
    const std::uint64_t samples = sequences.size();
    if (samples == 0) {
      return fail(ErrorKind::invalid,
                  fmt::format("entry {} of the corpus has {} training tokens, a sequence needs {} "
                              "(text that an entry before it has, too, counts there alone); "
                              "give it more text, or join it with another{}",
                              i + 1, parts[i].tokens, options_.sequence_length + 1,
                              too_long_advice(sequences.counts())));
    }
    before += parts[i].weight;
    // Each has a place, whatever its weight.
    const std::uint64_t end =
        std::clamp(static_cast<std::uint64_t>(std::llround(before / total * block_draws)),
                   place + 1, block_draws - (parts.size() - 1 - i));
    parts_.push_back({std::move(sequences), samples_, place, end - place});
    token += parts[i].tokens;
    samples_ += samples;
    place = end;
  }
  TESON_CHECK(token == tokens_.size(), token, tokens_.size());
  return {};
}

Result<void> Sampler::follow_stages() {
  std::vector<Stage> stages;
  for (const std::string& text : options_.drawn) {
    TESON_TRY(stages.emplace_back(), Stage::parse(text));
    first_step_ = stages.back().next_batch;
  }
  for (std::size_t i = 0; i < options_.names.size(); ++i) {
    parts_.at(i).name = options_.names[i];
    parts_[i].undrawn = Undrawn(stages, options_.names[i]);
  }
  return {};
}

std::uint64_t Sampler::draws_before(std::uint64_t step) const {
  return (step - std::min(step, first_step_)) * samples_per_step();
}

Stage Sampler::stage_after(std::uint64_t steps) const {
  Stage stage{
      .draws = draws_before(steps), .seed = options_.seed, .next_batch = steps, .parts = {}};
  for (const Part& part : parts_)
    stage.parts.push_back({part.name, part.places});
  return stage;
}

std::uint64_t Sampler::samples_per_step() const {
  return std::uint64_t{options_.lanes} * options_.microbatches * options_.rows;
}

PackingCounts Sampler::packing() const {
  PackingCounts counts;
  for (const Part& part : parts_)
    counts += part.sequences.counts();
  return counts;
}

SampleId Sampler::sample(std::uint64_t step, std::uint32_t lane, std::uint32_t microbatch,
                         std::uint32_t row) const {
  TESON_CHECK(lane < options_.lanes && microbatch < options_.microbatches && row < options_.rows,
              lane, microbatch, row);
  const std::uint64_t draw =
      draws_before(step) +
      (std::uint64_t{lane} * options_.microbatches + microbatch) * options_.rows + row;
  const Part* part = parts_.data();
  std::uint64_t number = draw;  // among the draws from this part
  if (parts_.size() > 1) {
    const std::uint64_t block = draw / block_draws;
    const std::uint64_t place = Permutation(block_draws, options_.seed, block)(draw % block_draws);
    part = &*std::prev(
        std::upper_bound(parts_.begin(), parts_.end(), place,
                         [](std::uint64_t at, const Part& each) { return at < each.first_place; }));
    number = block * part->places + place - part->first_place;
  }
  number = part->undrawn[number];
  const std::uint64_t samples = part->sequences.size();
  const std::uint64_t epoch = number / samples;
  const Permutation order(samples, options_.seed, epoch);
  return {.epoch = epoch, .index = part->first_sample + order(number % samples)};
}

std::vector<SampleId> Sampler::samples_of(std::uint64_t step, std::uint32_t lane,
                                          std::uint32_t microbatch) const {
  std::vector<SampleId> ids;
  ids.reserve(options_.rows);
  for (std::uint32_t row = 0; row < options_.rows; ++row)
    ids.push_back(sample(step, lane, microbatch, row));
  return ids;
}

const Sampler::Part& Sampler::part_of(SampleId id) const {
  return *std::prev(std::ranges::upper_bound(parts_, id.index, {}, &Part::first_sample));
}

std::vector<TokenRange> Sampler::ranges_of(SampleId id) const {
  const Part& part = part_of(id);
  return part.sequences.ranges_of(id.index - part.first_sample);
}

Result<Batch> Sampler::read(std::uint64_t step, std::uint32_t lane,
                            std::uint32_t microbatch) const {
  std::vector<SampleId> ids = samples_of(step, lane, microbatch);
  // Before the reading, so that a shard cut short is noticed at the next batch, wherever the cut
  // lies.
  TESON_TRY_VOID(tokens_.check_sizes());
  Batch batch;
  for (const SampleId& id : ids) {
    const Part& part = part_of(id);
    TESON_TRY_VOID(part.sequences.append_to(batch, id.index - part.first_sample));
  }
  batch.samples = std::move(ids);
  batch.step = step, batch.lane = lane, batch.microbatch = microbatch;
  return batch;
}

Result<ValidationSet> ValidationSet::make(TokenStream tokens, std::uint32_t rows,
                                          std::uint32_t sequence_length, std::uint32_t batches_max,
                                          const DocumentLayout& layout) {
  const std::uint64_t end = tokens.size();
  return make(std::move(tokens), 0, end, rows, sequence_length, batches_max, layout);
}

Result<ValidationSet> ValidationSet::make(TokenStream tokens, std::uint64_t begin,
                                          std::uint64_t end, std::uint32_t rows,
                                          std::uint32_t sequence_length, std::uint32_t batches_max,
                                          const DocumentLayout& layout) {
  TESON_CHECK(rows > 0 && sequence_length > 0 && batches_max > 0, rows, sequence_length,
              batches_max);
  ValidationSet set;
  const std::uint64_t available =
      set.sequences_.emplace(tokens, begin, end, sequence_length, layout).size();
  if (available == 0 && layout.packs) {
    return fail(ErrorKind::invalid,
                "the validation split has nothing to evaluate; give it more data (data.validation "
                "or data.validation_fraction), or set train.evaluate_batches = 0" +
                    too_long_advice(set.packing()));
  }
  if (available == 0) {
    return fail(ErrorKind::invalid,
                fmt::format("the validation split has {} tokens, one sequence needs {}; give the "
                            "corpus more text, raise "
                            "data.validation_fraction, or make the sequences shorter",
                            tokens.size(), sequence_length + std::uint64_t{1}));
  }
  set.windows_ = std::min<std::uint64_t>(available, std::uint64_t{rows} * batches_max);
  set.tokens_ = std::move(tokens);
  set.rows_ = rows;
  return set;
}

std::uint32_t ValidationSet::batches() const {
  return static_cast<std::uint32_t>((windows_ + rows_ - 1) / rows_);
}

Result<Batch> ValidationSet::read(std::uint32_t index) const {
  TESON_CHECK(index < batches(), index, batches());
  TESON_TRY_VOID(tokens_.check_sizes());
  Batch batch;
  for (std::uint64_t window = std::uint64_t{index} * rows_; window < windows_ && batch.rows < rows_;
       ++window) {
    TESON_TRY_VOID(sequences_->append_to(batch, window * sequences_->size() / windows_));
  }
  return batch;
}

}  // namespace teson::data

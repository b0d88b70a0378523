#include "teson/train/replica.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/comm/work.h"
#include "teson/job/parameter_groups.h"
#include "teson/train/adamw.h"
#include "teson/train/gradient_norm.h"
#include "teson/train/muon.h"
#include "teson/train/parameter_use.h"
#include "teson/train/schedule.h"
#include "teson/train/sgd.h"

namespace teson::train {
namespace {

// The tail of a gradient buffer: three numbers, and padding up to the alignment of everything else.
constexpr std::size_t tail_elements = 16;
constexpr std::size_t loss_place = 0, flag_place = 1, targets_place = 2;

// What the ranks share as one: all of the model, or each bucket.
std::vector<std::int64_t> shared_buckets(const job::ClusterSection& cluster, const Group& group,
                                         const FlatLayout& layout) {
  if (group.size() == 1 || cluster.share == job::Share::update) return {0, layout.elements};
  return layout.buckets(cluster.buckets);
}

}  // namespace

Result<std::unique_ptr<Replica>> Replica::create(const job::Config& config,
                                                 const std::filesystem::path& prepared,
                                                 const MakeEngine& make_engine,
                                                 const Group& group) {
  TESON_TRY(auto samples, Samples::open(config, prepared));
  const data::PreparedCorpus* corpus = samples.corpus();
  TESON_TRY(auto engine, make_engine(config, corpus ? corpus->tokenizer().vocabulary_size() : 0));
  std::unique_ptr<Replica> replica(
      new Replica(config, std::move(samples), std::move(engine), group));
  TESON_TRY(replica->numbers_, replica->read_groups(config.optimizer));
  for (std::size_t block = 0; block < replica->blocks_.size(); ++block) {
    if (replica->numbers_[block].decays) replica->blocks_[block].decay = true;
  }
  if (group.size() > 1) {
    TESON_TRY(replica->shared_, SharedArrays::create({.share = config.cluster.share,
                                                      .group = group,
                                                      .engine = *replica->engine_,
                                                      .arrays = *replica->arrays_,
                                                      .shards = replica->shards_}));
  }
  for (const Shards::Piece& piece : replica->pieces_) {
    const auto begin = static_cast<std::int64_t>(piece.begin);
    const auto end = static_cast<std::int64_t>(piece.begin + piece.elements);
    TESON_TRY_VOID(replica->engine_->draw(begin, end));
  }
  TESON_TRY_VOID(replica->state_changed());
  return replica;
}

Replica::Replica(const job::Config& config, Samples samples, std::unique_ptr<Engine> engine,
                 const Group& group)
    : config_(config),
      samples_(std::move(samples)),
      tokenizer_(samples_.corpus() ? samples_.corpus()->tokenizer().json() : ""),
      engine_(std::move(engine)),
      arrays_(engine_->make_arrays()),
      group_(group),
      shards_(engine_->layout(), shared_buckets(config.cluster, group, engine_->layout()),
              group.size()),
      pieces_(shards_.pieces(group.rank())),
      blocks_(shards_.blocks(group.rank())) {
  for (Array* moments : {&adam_m_, &adam_v_}) {
    *moments = arrays_->allocate(shard_elements());
    arrays_->clear(moments->get(), shard_elements());
  }
  for (const Shards::Piece& piece : pieces_) {
    for (float* const place : places_of(piece))
      state_.arrays.emplace_back(place, piece.elements);
  }
  state_.missed_updates.resize(engine_->used().size());
  for (std::size_t entry = 0; entry < state_.missed_updates.size(); ++entry) {
    const Shards::Piece own = own_part(engine_->layout().entries[entry]);
    entry_of_block_.insert(entry_of_block_.end(), blocks_of(own).size(), entry);
  }
}

Shards::Piece Replica::own_part(const FlatEntry& entry) const {
  const auto begin = static_cast<std::size_t>(entry.offset);
  return shards_.piece(group_.rank(), begin, begin + static_cast<std::size_t>(entry.elements));
}

std::span<const FlatBlock> Replica::blocks_of(const Shards::Piece& piece) const {
  const auto first_from = [&](std::size_t place) {
    return std::partition_point(blocks_.begin(), blocks_.end(), [&](const FlatBlock& block) {
      return block.begin < static_cast<std::int64_t>(place);
    });
  };
  return {first_from(piece.place), first_from(piece.place + piece.elements)};
}

// Numbers of blocks by those of parameters.
Result<std::vector<Replica::BlockNumbers>> Replica::read_groups(
    const job::OptimizerSection& optimizer) const {
  std::vector<BlockNumbers> all(blocks_.size());
  std::vector<job::ParameterGroup> groups;
  for (const std::string& text : optimizer.groups) {
    TESON_TRY(auto group, job::parse_group(text));
    groups.push_back(std::move(group));
  }
  std::vector<bool> fits(groups.size());
  auto block = blocks_.begin();
  for (const FlatEntry& entry : engine_->layout().entries) {
    const auto group = std::find_if(groups.begin(), groups.end(), [&](const auto& each) {
      return job::fits(each.pattern, entry.name);
    });
    if (group != groups.end()) fits[static_cast<std::size_t>(group - groups.begin())] = true;
    const Shards::Piece own = own_part(entry);
    const auto end = static_cast<std::int64_t>(own.place + own.elements);
    for (; block != blocks_.end() && block->begin < end; ++block) {
      BlockNumbers& numbers = all[static_cast<std::size_t>(block - blocks_.begin())];
      numbers = {optimizer.method, 1.0, optimizer.weight_decay};
      if (group != groups.end() && group->method) numbers.method = *group->method;
      // Only matrices have a direction to be made orthogonal.
      if (numbers.method == job::Method::muon && entry.shape.size() != 2)
        numbers.method = job::Method::adamw;
      if (group == groups.end()) continue;
      if (group->learning_rate)
        numbers.rate_ratio = *group->learning_rate / optimizer.learning_rate;
      if (!group->weight_decay) continue;
      numbers.weight_decay = *group->weight_decay;
      numbers.decays = true;
    }
  }
  const auto none = std::find(fits.begin(), fits.end(), false);
  if (none == fits.end()) return all;
  return fail(ErrorKind::invalid,
              fmt::format("optimizer.groups: \"{}\" fits no parameter that is left to it; the "
                          "first parameter is {}",
                          groups[static_cast<std::size_t>(none - fits.begin())].pattern,
                          engine_->layout().entries.front().name));
}

std::size_t Replica::buffer_elements() const {
  constexpr auto alignment = static_cast<std::size_t>(flat_alignment);
  const std::size_t counts = (state_.missed_updates.size() + alignment - 1) / alignment * alignment;
  return shard_elements() + tail_elements + counts;
}

Result<void> Replica::state_changed() {
  if (shared_) return shared_->weights_changed();
  engine_->publish();
  return {};
}

Result<void> Replica::set_weights(
    const std::function<Result<void>(const FlatEntry& entry, std::span<float> into)>& read) {
  std::vector<float> values;
  for (const FlatEntry& entry : engine_->layout().entries) {
    values.resize(static_cast<std::size_t>(entry.elements));
    TESON_TRY_VOID(read(entry, values));
    const Shards::Piece own = own_part(entry);
    if (own.elements == 0) continue;
    const std::size_t first = own.begin - static_cast<std::size_t>(entry.offset);
    arrays_->write(std::span(values).subspan(first, own.elements), weights().data() + own.begin);
  }
  return state_changed();
}

// One batch as a lane of its own, whose gradient nobody else gets.
Result<float> Replica::pass_of(const data::Batch& batch, const SharedArrays::Take& take) {
  if (shared_) return shared_->add_gradient(batch, take);
  const Array gradient = arrays_->allocate(weights().size());
  arrays_->clear(gradient.get(), weights().size());
  auto loss = engine_->add_gradient(batch, gradient.get());
  if (!loss) return loss;
  const HostCopy found(*arrays_, gradient.get(), weights().size());
  found.load();
  TESON_TRY_VOID(take(0, found.floats()).wait());
  return loss;
}

namespace {

// For what a part of the gradient, from element `begin` on, holds of a parameter. A large one comes
// in several parts, and has the same digest however it is cut: see SharedArrays::Take.
void add_digest(const FlatEntry& entry, std::size_t begin, std::span<const float> part,
                std::uint64_t& digest) {
  constexpr auto piece_elements = static_cast<std::size_t>(flat_block);
  const auto offset = static_cast<std::size_t>(entry.offset);
  const std::size_t last =
      std::clamp(offset + static_cast<std::size_t>(entry.elements), begin, begin + part.size());
  for (std::size_t first = std::clamp(offset, begin, last); first < last;) {
    const std::size_t count =
        std::min(last - first, piece_elements - (first - begin) % piece_elements);
    digest = hash64(std::as_bytes(part.subspan(first - begin, count)), digest);
    first += count;
  }
}

}  // namespace

Result<Replica::Trial> Replica::try_engine() {
  TESON_TRY(const auto batch, samples_.trial());
  const auto& entries = engine_->layout().entries;
  Trial trial;
  std::vector<std::uint64_t> first;  // the loss, then each parameter's gradient
  for (int pass = 0; pass < 2; ++pass) {
    std::vector<std::uint64_t> digests(1 + entries.size());
    const auto digest = [&](std::size_t begin, std::span<const float> part) {
      for (std::size_t i = 0; i < entries.size(); ++i)
        add_digest(entries[i], begin, part, digests[i + 1]);
      return comm::ended_work({});
    };
    const Instant began = now();
    const auto loss = pass_of(batch, digest);
    trial.duration = now() - began;
    if (!loss) {
      // That another rank is gone says nothing about the model.
      const bool lost = loss.error().kind == ErrorKind::disconnected;
      return fail(lost ? ErrorKind::disconnected : ErrorKind::invalid,
                  "the first pass: " + loss.error().message);
    }
    if (!std::isfinite(*loss)) {
      return fail(ErrorKind::invalid,
                  fmt::format("the loss of a first pass is {}, expected a finite number", *loss));
    }
    digests[0] = hash64(std::as_bytes(std::span(&*loss, 1)));
    if (pass == 0) first = std::move(digests);
    if (pass == 0) continue;
    const auto differs = std::mismatch(first.begin(), first.end(), digests.begin()).first;
    if (differs == first.end()) continue;
    const auto index = static_cast<std::size_t>(differs - first.begin());
    return fail(
        ErrorKind::invalid,
        fmt::format("two passes with the same weights and tokens differ in {}: the model "
                    "depends on something else, which would not survive a failure",
                    index == 0 ? "their loss" : "the gradient of " + entries[index - 1].name));
  }
  trial.digest = hash64(std::as_bytes(std::span(first)));
  return trial;
}

Result<std::vector<LaneSamples>> Replica::compute_wave(int wave, float* buffer,
                                                       const std::function<void()>& on_progress) {
  struct Lane {
    float loss = 0;
    float targets = 0;
    LaneSamples samples;
  };
  std::optional<HostCopy> shard;  // of the sum, where there are several lanes
  SharedArrays::Take into_shard;
  if (shared_) {
    shard.emplace(*arrays_, buffer, shard_elements());
    into_shard = shared_->sum_into(shard->floats());
  }
  // A sum is written over all of the shard, a single lane is added to it.
  const std::size_t written = shared_ ? shard_elements() : 0;
  arrays_->clear(buffer + written, buffer_elements() - written);
  const std::int64_t step = state_.step;
  const int number_of_lane = wave * group_.size() + group_.rank();
  Lane own;
  ParameterUse use(state_.missed_updates.size());
  std::vector<data::SampleId> ids;
  for (int microbatch = 0; microbatch < config_.batch.microbatches; ++microbatch) {
    TESON_TRY(const auto batch, samples_.read(step, number_of_lane, microbatch));
    const bool last = microbatch + 1 == config_.batch.microbatches;
    const auto loss = shared_
                          ? shared_->add_gradient(batch, last ? into_shard : SharedArrays::Take())
                          : engine_->add_gradient(batch, buffer);
    if (!loss) {
      return fail(loss.error().kind, fmt::format("lane {} of step {}: {}", number_of_lane, step + 1,
                                                 loss.error().message));
    }
    own.loss += *loss;
    own.targets += static_cast<float>(engine_->targets(batch));
    use.add(engine_->used());
    ids.insert(ids.end(), batch.samples.begin(), batch.samples.end());
    on_progress();
  }
  if (shard) shard->store();
  own.samples = {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
  TESON_TRY(auto lanes, group_.all_gather(own));
  std::vector<LaneSamples> samples;
  for (const Lane& lane : lanes)
    samples.push_back(lane.samples);
  // Losses and targets too along the lane tree; a group has 2^n ranks.
  for (std::size_t width = 1; width < lanes.size(); width *= 2) {
    for (std::size_t left = 0; left < lanes.size(); left += 2 * width) {
      lanes[left].loss += lanes[left + width].loss;
      lanes[left].targets += lanes[left + width].targets;
    }
  }
  write_tail(buffer, loss_place, lanes.front().loss);
  write_tail(buffer, targets_place, lanes.front().targets);
  TESON_TRY(const auto counts, use.sum(group_));
  if (!counts.empty()) arrays_->write(counts, buffer + shard_elements() + tail_elements);
  return samples;
}

LaneSamples Replica::planned_samples(std::int64_t step, int lane) const {
  const auto ids = samples_.of_lane(step, lane);
  return {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
}

Result<double> Replica::sum_of_squares(const float* sum) const {
  // The sums of all blocks, of which this rank finds its own.
  std::vector<double> sums(engine_->layout().blocks.size());
  const std::vector<std::size_t> cuts = shards_.block_cuts();
  const std::size_t first_own = cuts[static_cast<std::size_t>(group_.rank())];
  arrays_->square_sums(blocks_, sum, std::span(sums).subspan(first_own, blocks_.size()));
  TESON_TRY_VOID(group_.all_gather_shares(std::span(sums), cuts));
  return combine_square_sums(shards_.in_order(sums));
}

void Replica::poison(float* buffer) const {
  const float nan = std::numeric_limits<float>::quiet_NaN();
  if (shard_elements() > 0) arrays_->write({&nan, 1}, buffer);
}

void Replica::write_tail(float* buffer, std::size_t place, float value) const {
  arrays_->write({&value, 1}, buffer + shard_elements() + place);
}
float Replica::read_tail(const float* buffer, std::size_t place) const {
  float value = 0;
  arrays_->read(buffer + shard_elements() + place, {&value, 1});
  return value;
}

double Replica::loss_sum(const float* sum) const {
  return static_cast<double>(read_tail(sum, loss_place));
}
double Replica::targets(const float* sum) const {
  return static_cast<double>(read_tail(sum, targets_place));
}
void Replica::set_flag(float* buffer, bool value) const {
  write_tail(buffer, flag_place, value ? 1.0F : 0.0F);
}
bool Replica::any_flag(const float* sum) const {
  return read_tail(sum, flag_place) > 0;
}

void Replica::note_unused(const float* sum) {
  std::vector<float> counts(state_.missed_updates.size());
  if (counts.empty()) return;
  arrays_->read(sum + shard_elements() + tail_elements, counts);
  for (std::size_t entry = 0; entry < counts.size(); ++entry) {
    if (counts[entry] == 0 && !engine_->layout().entries[entry].averaged)
      ++state_.missed_updates[entry];
  }
  for (std::size_t block = 0; block < blocks_.size(); ++block) {
    const std::size_t entry = entry_of_block_.at(block);
    numbers_[block].has_gradient = counts[entry] > 0;
    numbers_[block].missed_updates = state_.missed_updates[entry];
  }
}

void Replica::update(std::span<const FlatBlock> blocks, const BlockNumbers& numbers,
                     double learning_rate, float scale, const float* sum, float* own_weights) {
  const auto& optimizer = config_.optimizer;
  const auto decay = static_cast<float>(numbers.weight_decay);
  learning_rate *= numbers.rate_ratio;
  if (!numbers.has_gradient) return;
  if (numbers.method == job::Method::muon) return;  // see update_matrices
  if (numbers.method == job::Method::sgd) {
    const SgdStep step{.learning_rate = static_cast<float>(learning_rate),
                       .momentum = static_cast<float>(optimizer.beta1),
                       .weight_decay = decay,
                       .gradient_scale = scale};
    return arrays_->update(blocks, step, own_weights, sum, adam_m_.get());
  }
  AdamWStep step =
      adamw_step(optimizer, learning_rate, state_.updates - numbers.missed_updates, scale);
  step.weight_decay = decay;
  arrays_->update(blocks, step, own_weights, sum, adam_m_.get(), adam_v_.get());
}

// A group of one rank has all blocks.
Result<void> Replica::update_matrices(double learning_rate, float scale, const float* sum) {
  std::size_t block = 0;
  for (const FlatEntry& entry : engine_->layout().entries) {
    while (block < blocks_.size() && blocks_[block].begin < entry.offset)
      ++block;
    if (block == blocks_.size()) break;
    const BlockNumbers& numbers = numbers_[block];
    if (entry.averaged || !numbers.has_gradient || numbers.method != job::Method::muon) continue;
    const MuonStep step{.learning_rate = static_cast<float>(learning_rate * numbers.rate_ratio),
                        .momentum = static_cast<float>(config_.optimizer.beta1),
                        .weight_decay = static_cast<float>(numbers.weight_decay),
                        .gradient_scale = scale};
    TESON_TRY_VOID(arrays_->update(entry.shape[0], entry.shape[1], step,
                                   weights().data() + entry.offset, sum + entry.offset,
                                   adam_m_.get() + entry.offset));
  }
  return {};
}

Result<StepOutcome> Replica::apply(const float* sum, double sum_of_squares, std::int64_t tokens) {
  TESON_CHECK(tokens > 0, tokens);
  const auto& optimizer = config_.optimizer;
  StepOutcome outcome;
  outcome.tokens = tokens;
  // Without a target there is no loss, and a gradient of zeros.
  const double learned = this->targets(sum), targets = learned > 0 ? learned : 1;
  outcome.loss = learned > 0 ? loss_sum(sum) / targets : std::numeric_limits<double>::quiet_NaN();
  outcome.gradient_norm = std::sqrt(sum_of_squares) / targets;
  outcome.learning_rate = learning_rate(optimizer, state_.step, config_.train.steps);
  outcome.skipped = !std::isfinite(loss_sum(sum)) || !std::isfinite(sum_of_squares);
  ++state_.step;
  state_.tokens += tokens;
  if (outcome.skipped) {
    ++state_.skipped_in_a_row;
    return outcome;
  }
  state_.skipped_in_a_row = 0;
  ++state_.updates;
  note_unused(sum);
  const double scale = clip_factor(outcome.gradient_norm, optimizer.clip_norm) / targets;
  const auto passes = static_cast<float>(
      tokens / (std::int64_t{config_.batch.sequences} * config_.batch.sequence_length));
  std::size_t first = 0;
  for (const Shards::Piece& piece : pieces_) {
    // Counted as the shard's arrays are.
    float* const own_weights = weights().data() + (piece.begin - piece.place);
    const std::size_t end = first + blocks_of(piece).size();
    // As many blocks at once as are treated alike.
    for (std::size_t last = first; first < end; first = last) {
      while (last < end && blocks_[last].averaged == blocks_[first].averaged &&
             numbers_[last] == numbers_[first])
        ++last;
      const auto blocks = std::span(blocks_).subspan(first, last - first);
      if (blocks.front().averaged) {
        arrays_->average(blocks, sum, passes, own_weights);
      } else {
        update(blocks, numbers_[first], outcome.learning_rate, static_cast<float>(scale), sum,
               own_weights);
      }
    }
  }
  TESON_TRY_VOID(update_matrices(outcome.learning_rate, static_cast<float>(scale), sum));
  TESON_TRY_VOID(state_changed());
  return outcome;
}

}  // namespace teson::train

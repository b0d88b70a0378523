#include "teson/train/optim/optimizer.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cmath>
#include <limits>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/contains.h"
#include "teson/job/parameter_groups.h"
#include "teson/profile/scope.h"
#include "teson/train/optim/adamw.h"
#include "teson/train/optim/gradient_norm.h"
#include "teson/train/optim/muon.h"
#include "teson/train/optim/schedule.h"
#include "teson/train/optim/sgd.h"

namespace teson::train {
namespace {

// Some biases and norms have two dimensions, as those of fused experts. The names are those that
// transformers' Trainer exempts from weight decay.
bool is_bias_or_norm(std::string name) {
  for (char& letter : name)
    letter = static_cast<char>(std::tolower(static_cast<unsigned char>(letter)));
  name = "." + name + ".";
  return std::ranges::any_of(std::array{"bias", "layernorm", "rmsnorm", ".norm.", "_norm."},
                             [&](const char* part) { return contains(name, part); });
}

}  // namespace

Result<std::vector<UpdateRule>> update_rules(const job::OptimizerSection& optimizer,
                                             const FlatLayout& layout) {
  std::vector<job::ParameterGroup> groups;
  for (const std::string& text : optimizer.groups) {
    TESON_TRY(auto group, job::parse_group(text));
    groups.push_back(std::move(group));
  }
  std::vector<bool> matched(groups.size());
  std::vector<UpdateRule> rules;
  for (const FlatEntry& entry : layout.entries) {
    UpdateRule rule{.method = optimizer.method, .weight_decay = optimizer.weight_decay};
    const auto group = std::ranges::find_if(
        groups, [&](const auto& each) { return job::fits(each.pattern, entry.name); });
    if (group != groups.end()) {
      matched[static_cast<std::size_t>(group - groups.begin())] = true;
      rule.method = group->method.value_or(rule.method);
      if (const auto rate = group->learning_rate) rule.rate_ratio = *rate / optimizer.learning_rate;
      rule.weight_decay = group->weight_decay.value_or(rule.weight_decay);
      rule.decays = group->weight_decay.has_value();
    }
    // Muon orthogonalizes matrices only.
    if (rule.method == job::Method::muon && entry.shape.size() != 2)
      rule.method = job::Method::adamw;
    rules.push_back(rule);
  }
  for (std::size_t i = 0; i < groups.size(); ++i) {
    if (matched[i]) continue;
    return fail(ErrorKind::invalid,
                "optimizer.groups: \"{}\" fits no parameter that is left to it; the "
                "first parameter is {}",
                groups[i].pattern, layout.entries.front().name);
  }
  return rules;
}

struct Optimizer::Step : UpdateScalars {
  const float* sum;

  bool has_gradient(std::size_t entry) const { return uses.empty() || uses[entry] > 0; }
};

Optimizer::Optimizer(const job::Config& config, ShardedState& state, std::vector<UpdateRule> rules)
    : config_(config), state_(state), rules_(std::move(rules)) {
  for (std::size_t entry = 0; entry < rules_.size(); ++entry) {
    const FlatEntry& parameter = state.layout().entries[entry];
    if (!rules_[entry].decays && is_bias_or_norm(parameter.name)) rules_[entry].weight_decay = 0;
    for (FlatBlock block : state.blocks_of(state.piece_of(parameter))) {
      block.decay = block.decay || rules_[entry].decays;
      blocks_.push_back(block);
      entry_of_block_.push_back(entry);
    }
  }
  TESON_CHECK(blocks_.size() == state.blocks().size(), blocks_.size());
}

Result<std::vector<double>> Optimizer::square_sums(const float* sum) const {
  const profile::Scope scope(profile::Label{.name = "gradient norm"});
  std::vector<double> own(blocks_.size());
  block_square_sums(*state_.arrays().update_kernels(), blocks_, sum, own);
  return state_.gather_by_block(own);
}

Result<double> Optimizer::sum_of_squares(const float* sum) const {
  TESON_TRY(const auto all, square_sums(sum));
  return combine_square_sums(all);
}

Result<StepOutcome> Optimizer::apply(const float* sum, double sum_of_squares, std::int64_t tokens) {
  TESON_CHECK(tokens > 0, tokens);
  TrainingState& training = state_.training();
  const Totals totals = state_.buffer().read_totals(sum);
  // Without a target there is no loss, and the gradient is zero.
  const double targets = totals.targets > 0 ? static_cast<double>(totals.targets) : 1;
  const auto counted = static_cast<std::int64_t>(totals.samples) * config_.batch.sequence_length;
  StepOutcome outcome{
      .loss = totals.targets > 0 ? static_cast<double>(totals.loss) / targets
                                 : std::numeric_limits<double>::quiet_NaN(),
      .gradient_norm = std::sqrt(sum_of_squares) / targets,
      .learning_rate = learning_rate(config_.optimizer, training.step, config_.train.steps),
      .tokens = !config_.data.function.empty() && counted > 0 ? counted : tokens,
      .skipped = !std::isfinite(totals.loss) || !std::isfinite(sum_of_squares),
      .routing = totals.routing};
  ++training.step;
  training.tokens += outcome.tokens;
  training.skipped_in_a_row = outcome.skipped ? training.skipped_in_a_row + 1 : 0;
  if (outcome.skipped) return outcome;

  ++training.updates;
  const std::int64_t passes =
      tokens / (std::int64_t{config_.batch.sequences} * config_.batch.sequence_length);
  const double scale = clip_factor(outcome.gradient_norm, config_.optimizer.clip_norm) / targets;
  outcome.update = {outcome.learning_rate, static_cast<float>(scale), static_cast<float>(passes),
                    totals.uses};
  const Step step{*outcome.update, sum};
  for (std::size_t entry = 0; entry < totals.uses.size(); ++entry) {
    if (!step.has_gradient(entry) && !state_.layout().entries[entry].is_averaged())
      ++training.missed_updates[entry];
  }
  std::size_t first = 0;
  for (const Shards::Piece& piece : state_.pieces()) {
    const std::size_t end = first + state_.blocks_of(piece).size();
    for (std::size_t last = first; first < end; first = last) {
      const std::size_t entry = entry_of_block_[first];
      while (last < end && are_alike(step, entry, entry_of_block_[last]))
        ++last;
      TESON_TRY_VOID(update(step, piece, entry, std::span(blocks_).subspan(first, last - first)));
    }
  }
  return outcome;
}

Result<void> Optimizer::replay(const UpdateScalars& scalars, std::size_t entry,
                               const Shards::Piece& piece, const float* gradient) {
  const std::span<const FlatBlock> blocks = state_.blocks_of(piece);
  const auto first = static_cast<std::size_t>(blocks.data() - state_.blocks().data());
  return update(Step{scalars, gradient - piece.place}, piece, entry,
                std::span(blocks_).subspan(first, blocks.size()));
}

std::int64_t Optimizer::missed_updates(std::size_t entry) const {
  const std::vector<std::int64_t>& missed = state_.training().missed_updates;
  return missed.empty() ? 0 : missed[entry];
}

// Whether one call can update both parameters.
bool Optimizer::are_alike(const Step& step, std::size_t entry, std::size_t other) const {
  const std::vector<FlatEntry>& entries = state_.layout().entries;
  return entry == other ||
         (rules_[entry] == rules_[other] && rules_[entry].method != job::Method::muon &&
          entries[entry].kind == entries[other].kind &&
          step.has_gradient(entry) == step.has_gradient(other) &&
          missed_updates(entry) == missed_updates(other));
}

// On the host, since there is one number for each expert. The gaps are zero, and stay so.
void Optimizer::balance(std::span<const FlatBlock> blocks, const float* excess,
                        float* biases) const {
  const std::int64_t first = blocks.front().begin;
  std::vector<float> signs(static_cast<std::size_t>(blocks.back().end - first)), values = signs;
  state_.arrays().read(excess + first, signs);
  state_.arrays().read(biases + first, values);
  const auto rate = static_cast<float>(config_.train.router_bias_rate);
  for (std::size_t i = 0; i < values.size(); ++i)
    if (signs[i] != 0) values[i] -= std::copysign(rate, signs[i]);
  state_.arrays().write(values, biases + first);
}

Result<void> Optimizer::update(const Step& step, const Shards::Piece& piece, std::size_t entry,
                               std::span<const FlatBlock> blocks) {
  const UpdateKernels& kernels = *state_.arrays().update_kernels();
  std::array<float*, 3> origins = state_.places_of(piece);
  for (float*& origin : origins)
    origin -= piece.place;  // blocks count from the shard's start
  const auto [weights, m, v] = origins;
  const FlatEntry& parameter = state_.layout().entries[entry];
  if (parameter.is_balanced()) {
    balance(blocks, step.sum, weights);
  } else if (parameter.is_averaged()) {
    average_update(kernels, blocks, step.sum, step.passes, weights);
  }
  if (parameter.is_averaged() || !step.has_gradient(entry)) return {};

  const UpdateRule& rule = rules_[entry];
  const double rate = step.learning_rate * rule.rate_ratio;
  const auto decay = static_cast<float>(rule.weight_decay);
  const auto momentum = static_cast<float>(config_.optimizer.beta1);
  if (rule.method == job::Method::muon) {
    // Shards leave its matrices whole.
    const std::int64_t at = blocks.front().begin;
    return muon_update(kernels, parameter.shape[0], parameter.shape[1],
                       MuonStep{static_cast<float>(rate), momentum, decay, step.gradient_scale},
                       weights + at, step.sum + at, m + at);
  }
  if (rule.method == job::Method::sgd) {
    sgd_update(kernels, blocks,
               SgdStep{static_cast<float>(rate), momentum, decay, step.gradient_scale}, weights,
               step.sum, m);
    return {};
  }
  const std::int64_t updates = state_.training().updates - missed_updates(entry);
  AdamWStep adamw = adamw_step(config_.optimizer, rate, updates, step.gradient_scale);
  adamw.weight_decay = decay;
  adamw_update(kernels, blocks, adamw, weights, step.sum, m, v);
  return {};
}

}  // namespace teson::train

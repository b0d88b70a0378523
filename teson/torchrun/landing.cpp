#include "teson/torchrun/landing.h"

#include <algorithm>
#include <optional>
#include <utility>

#include <fmt/format.h>

namespace teson::torchrun {
namespace {

std::string started_over(const Save& save) {
  return fmt::format("the script started over, although it saved '{}' after step {}", save.name,
                     save.step);
}

Landing only_near(std::int64_t step) {
  return {.kind = Landing::Kind::doubtful,
          .step = step,
          .text = "the weights are only near that step's, as a moving average would be",
          .is_unsound = true};
}

std::optional<Comparison> compare_at(const History& history, const Samples& samples,
                                     std::int64_t step) {
  return compare_samples(samples, history.samples_at(step), history.samples_at(0));
}

std::optional<std::int64_t> nearest_sampled_step(const History& history, const Samples& samples,
                                                 std::int64_t presumed) {
  std::optional<std::int64_t> nearest;
  double least = 0;
  for (auto each = history.samples.rbegin(); each != history.samples.rend(); ++each) {
    const auto comparison =
        each->first > 0 ? compare_at(history, samples, each->first) : std::nullopt;
    if (!comparison) continue;
    const bool wins_tie = comparison->distance == least && each->first == presumed;
    if (nearest && comparison->distance >= least && !wins_tie) continue;
    nearest = each->first;
    least = comparison->distance;
  }
  return nearest;
}

// Returns a wrong landing if only some parameters or ranks have the weights of `step`.
std::optional<Landing> partly_loaded(std::int64_t step, const Comparison& comparison) {
  using enum Comparison::Finding;
  for (const auto finding : {partial_weights, unloaded_weights}) {
    if (!comparison.has(finding)) continue;
    const int first = *comparison.ranks.begin();
    const int faulty = comparison.first_rank.at(finding);
    if (faulty == first)
      return Landing{Landing::Kind::wrong_state, step,
                     fmt::format("the script loaded only a part of the weights of step {}", step)};
    return Landing{
        Landing::Kind::wrong_state, step,
        fmt::format("rank {} loaded the weights of step {}, but another rank did not: rank {}",
                    first, step, faulty)};
  }
  return std::nullopt;
}

// Fingerprints cover all ranks and steps, but only a few parameters. Samples cover all parameters,
// but exist only where the script has saved.
class Locator {
 public:
  Locator(const History& history, const std::map<int, Fingerprint>& ranks, const Samples& samples)
      : history_(history), ranks_(ranks), samples_(samples) {}

  Landing locate() const;

 private:
  using enum Landing::Kind;
  using enum Comparison::Finding;

  std::optional<std::int64_t> newest_step_with(const auto& matches) const {
    for (auto each = steps_.rbegin(); each != steps_.rend(); ++each) {
      if (matches(each->before)) return each->step - 1;
      if (matches(each->after)) return each->step;
    }
    return std::nullopt;
  }
  std::optional<Comparison> compare_at(std::int64_t step) const {
    return torchrun::compare_at(history_, samples_, step);
  }
  bool knows_layout() const;
  bool went_on_otherwise(std::int64_t step) const;
  std::deque<Fingerprint> steps_after(std::int64_t step, bool needs_same_state) const;
  Landing match(std::int64_t step, const std::optional<Comparison>& comparison) const;
  Landing mismatch(std::int64_t step, const Comparison& comparison) const;
  Landing without_optimizer(std::int64_t step) const;
  Landing from_the_start() const;
  Landing by_saving_rank() const;

  const History& history_;
  const std::map<int, Fingerprint>& ranks_;
  const Samples& samples_;
  const std::vector<Fingerprint>& steps_ = history_.steps;
  const Fingerprint first_ = sum_of(ranks_);
  const State loaded_ = first_.before;
  const Save* const saved_ = history_.newest_complete_save();
  const std::int64_t presumed_ = saved_ != nullptr ? saved_->step : 0;
};

Landing Locator::locate() const {
  if (loaded_.weights == 0 || steps_.empty())
    return {unchecked, presumed_, "not checked: its parameters cannot be sampled"};
  // A warm-up may begin with steps that change nothing.
  if (loaded_ == steps_.front().before && loaded_ != steps_.back().after) return from_the_start();
  const auto whole = newest_step_with([&](State state) { return state == loaded_; });
  const auto weights =
      newest_step_with([&](State state) { return state.weights == loaded_.weights; });
  const bool never_changed = loaded_ == steps_.front().before;
  auto step = whole ? whole : weights;
  if (!step || never_changed) step = nearest_sampled_step(history_, samples_, presumed_);
  if (step == 0) return from_the_start();
  // With a learning rate that warms up from 0, the initial weights are also those of step 1.
  if (!whole && loaded_.weights == steps_.front().before.weights && step < presumed_)
    return from_the_start();

  const auto comparison = step ? compare_at(*step) : std::nullopt;
  const bool is_comparable = comparison && (weights || knows_layout());
  if (is_comparable && comparison->distance > 0) return mismatch(*step, *comparison);
  if (never_changed && (!comparison || compare_at(0).value_or(Comparison()).distance == 0))
    return {unchecked, presumed_, "presumably; not checked: the sampled state never changed"};
  if (whole) return match(*step, comparison);
  if (weights && loaded_.optimizer == 0) return without_optimizer(*weights);
  if (weights) {
    return {.kind = doubtful,
            .step = *weights,
            .text = "the weights match, but the optimizer state differs on some rank",
            .is_unknown = !comparison,
            // Ranks that make different numbers of steps never had one optimizer state.
            .is_unsound = !comparison || !history_.has_uneven_ranks()};
  }
  if (is_comparable && comparison->ranks.size() == ranks_.size())
    return went_on_otherwise(*step) ? only_near(*step) : match(*step, comparison);
  Landing landing = by_saving_rank();
  // The script may have changed its state just before it saved, which the other ranks then missed.
  if (is_comparable && landing.kind == wrong_state)
    return {.kind = doubtful,
            .step = *step,
            .text =
                "the ranks that wrote the checkpoint have loaded it, but another rank has a "
                "different state",
            .is_unsound = true};
  return landing;
}

// An elastic job may be back at an earlier size, with a checkpoint from another one.
bool Locator::knows_layout() const {
  return std::ranges::count(steps_, first_.layout, &Fingerprint::layout) > 0 &&
         std::ranges::all_of(steps_, [&](const Fingerprint& print) {
           const bool is_at_save = print.step == presumed_ || print.step == presumed_ - 1;
           return !is_at_save || print.layout == first_.layout;
         });
}

// The loaded weights are those that the script saved, but of no step's fingerprint. The script may
// have swapped them in only for the save, as it does with a moving average.
bool Locator::went_on_otherwise(std::int64_t step) const {
  const auto has = [&](std::int64_t wanted) {
    return std::ranges::any_of(steps_, [&](const Fingerprint& print) {
      return print.step == wanted && print.layout == first_.layout;
    });
  };
  // Without the next step, the weights after `step` tell, unless the script changes its weights
  // between other steps too, as by clamping them.
  const auto has_change_between = [](const Fingerprint& one, const Fingerprint& next) {
    return next.step == one.step + 1 && next.before.weights != one.after.weights;
  };
  return has(step + 1) || (has(step) && !history_.has_uneven_ranks() &&
                           std::ranges::adjacent_find(steps_, has_change_between) == steps_.end());
}

Landing Locator::match(std::int64_t step, const std::optional<Comparison>& comparison) const {
  Landing landing{checked, step, "weights and optimizer state match"};
  if (first_.after.optimizer == 0) landing.text = "weights match, and no optimizer state was seen";
  if (!comparison) landing.text += " in the few parameters that were sampled";
  landing.has_idle_units = comparison && comparison->has_idle_units;
  landing.is_rounded = comparison && comparison->has(rounded);
  if (landing.is_rounded) landing.text = "the state is that step's, but rounded to 16 bits";
  if (landing.has_idle_units) landing.text += "; an optimizer that is idle now is not checked";
  landing.repeated = steps_after(step, /*needs_same_state=*/!landing.is_rounded);
  return landing;
}

// The first run of these steps is the one that no resume has disturbed.
std::deque<Fingerprint> Locator::steps_after(std::int64_t step, bool needs_same_state) const {
  std::deque<Fingerprint> found;
  auto each = std::ranges::find_if(steps_, [&](const Fingerprint& print) {
    return print.step - 1 == step && (print.before == loaded_ || !needs_same_state);
  });
  for (std::int64_t before = step; each != steps_.end() && each->step - 1 == before;
       ++each, ++before) {
    if (found.size() == History::steps_compared || each->layout != first_.layout) break;
    found.push_back(*each);
  }
  return found;
}

Landing Locator::mismatch(std::int64_t step, const Comparison& comparison) const {
  if (!comparison.has_weights) return from_the_start();
  if (auto wrong = partly_loaded(step, comparison)) return std::move(*wrong);
  // A pretrained model with a new head is similar too.
  if (comparison.has(similar_weights) && loaded_.optimizer == 0 && comparison.has(no_optimizer) &&
      (saved_ == nullptr || saved_->content == Save::Content::state))
    return from_the_start();
  if (comparison.has(no_optimizer)) return without_optimizer(step);
  if (comparison.has(other_optimizer)) {
    return {.kind = doubtful,
            .step = step,
            .text = comparison.has(similar_weights)
                        ? "presumably; both the weights and the optimizer state differ"
                        : "the weights are that step's, but the optimizer state differs",
            .is_unknown = true,
            .is_unsound = true};
  }
  if (comparison.has(similar_weights)) return only_near(step);
  return match(step, comparison);
}

// Unless the job went on from `step`, a new stage with a new optimizer may have been due. So the
// script may still load a later checkpoint, as it may after weights that were only exported.
Landing Locator::without_optimizer(std::int64_t step) const {
  const bool was_saved = std::ranges::any_of(history_.saves, [&](const Save& save) {
    return save.step == step && save.content == Save::Content::state;
  });
  const bool went_on =
      std::ranges::any_of(steps_, [&](const Fingerprint& print) { return print.step > step; });
  return {.kind = was_saved && went_on ? wrong_state : doubtful,
          .step = step,
          .text = fmt::format("the script loaded the weights of step {}, but {}", step,
                              loaded_.optimizer == 0
                                  ? "no optimizer state"
                                  : "not all of that step's optimizer state on every rank"),
          .repeated = steps_after(step, /*needs_same_state=*/false),
          .is_unknown = was_saved,
          .is_unsound = true};
}

Landing Locator::from_the_start() const {
  // Each fold of a cross-validation may begin alike, and the script may skip the finished ones.
  const bool begins_next_stage = std::ranges::any_of(steps_, [&](const Fingerprint& print) {
    const bool has_its_data =
        print.inputs == first_.inputs || steps_.front().inputs != first_.inputs;
    return print.step - 1 == presumed_ && print.before == loaded_ && has_its_data;
  });
  if (saved_ != nullptr && begins_next_stage)
    return {doubtful, presumed_,
            "presumably; the weights are the initial ones, as when a script begins its next model"};
  if (saved_ != nullptr) return {starts_over, 0, started_over(*saved_)};
  return {.kind = doubtful,
          .text = "no complete checkpoint was seen",
          .is_unknown = loaded_.optimizer != 0 && loaded_ != steps_.front().before};
}

// A rank may have saved after a step that a dead rank never reported.
Landing Locator::by_saving_rank() const {
  for (auto save = history_.saves.rbegin(); save != history_.saves.rend(); ++save) {
    if (!ranks_.contains(save->rank) || ranks_.at(save->rank).before != save->state) continue;
    // Otherwise the other ranks' state is known too, and would have matched.
    if (!knows_layout() || steps_.back().step <= save->step)
      return {unchecked, save->step,
              fmt::format("rank {}'s state matches; the others are not checked", save->rank)};
    return {wrong_state, save->step,
            fmt::format("rank {} loaded the weights of step {}, but another rank did not",
                        save->rank, save->step)};
  }
  if (saved_ == nullptr) return from_the_start();
  if (loaded_.optimizer == 0 && saved_->state.optimizer != 0 &&
      saved_->content == Save::Content::state)
    return from_the_start();
  if (!knows_layout())
    return {unchecked, presumed_,
            "presumably; not checked: the world size or the parameters have changed"};
  return {.kind = doubtful,
          .step = presumed_,
          .text = "presumably; the script loaded weights that it had at no earlier step",
          .is_unknown = true,
          .is_unsound = true};
}

// The ranks of a torchft group have loaded weights that are related to those of `step`.
Landing group_landing(std::int64_t step, const Comparison& comparison, const Samples& loaded) {
  using enum Landing::Kind;
  using enum Comparison::Finding;
  if (auto wrong = partly_loaded(step, comparison)) return std::move(*wrong);
  if (comparison.has(similar_weights))
    return {doubtful, step, "presumably; the weights are only near that step's"};
  // torchtitan never saves DiLoCo's outer optimizer, so only the loss of all state stops the job.
  const auto has_state = [](const Sample& sample) { return sample.optimizer.front() != 0; };
  if (comparison.has(no_optimizer)) {
    return {.kind = doubtful,
            .step = step,
            .text = "the weights match, but the state of an optimizer was not restored",
            .is_unsound = std::ranges::none_of(loaded, has_state)};
  }
  if (comparison.has(other_optimizer)) {
    return {.kind = doubtful,
            .step = step,
            .text = "the weights are that step's, but the optimizer state differs",
            .is_unsound = true};
  }
  if (!comparison.has(rounded)) return {checked, step, "weights and optimizer state match"};
  return {
      .step = step, .text = "the state is that step's, but rounded to 16 bits", .is_rounded = true};
}

}  // namespace

Landing locate(const History& history, const std::map<int, Fingerprint>& ranks,
               const Samples& samples) {
  return Locator(history, ranks, samples).locate();
}

Landing locate_torchft(const History& history, std::int64_t counted, const Samples& samples) {
  using enum Landing::Kind;
  const Save* const saved = history.newest_complete_save();
  const std::int64_t presumed = counted == 0 && saved != nullptr ? saved->step : counted;
  const auto step = nearest_sampled_step(history, samples, presumed);
  const auto comparison = step ? compare_at(history, samples, *step) : std::nullopt;
  const bool is_exact = comparison && comparison->distance == 0;
  // A group that has been healed, and has then lost its peers, is at a step without a save.
  if (!is_exact && counted > 0 && !compare_at(history, samples, counted))
    return {unchecked, counted,
            "not checked: torchft reports this step, but no checkpoint of it was seen"};
  if (comparison && comparison->has_weights) return group_landing(*step, *comparison, samples);
  if (saved == nullptr) return {doubtful, 0, "no complete checkpoint was seen"};
  if (comparison) return {starts_over, 0, started_over(*saved)};
  return {doubtful, presumed, "presumably; the state cannot be compared with the saved one"};
}

std::string refusal_of(const Landing& landing) {
  return fmt::format(
      "wrong resume: {}. It was stopped, and its checkpoints are as before. {}; or accept this "
      "with --resume-check=warn, or begin a new run with --start-anew",
      landing.text,
      landing.kind == Landing::Kind::starts_over
          ? "Name the arguments that make it resume, as in --resume='--resume_from {out/step_*}'"
          : "Save every model and optimizer, and load them on every rank");
}

}  // namespace teson::torchrun

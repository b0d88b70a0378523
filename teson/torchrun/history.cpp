#include "teson/torchrun/history.h"

#include <algorithm>
#include <cmath>
#include <iterator>
#include <ranges>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

// Kernels need not be deterministic, and DDP's first step uses other buckets.
constexpr double loss_tolerance = 0.01;
// The terms of a loss may cancel, as advantages do, and then leave only rounding errors.
constexpr double loss_noise = 1e-4;
constexpr std::size_t sampled_steps_max = 128;

}  // namespace

Fingerprint Fingerprint::read(JsonFields& fields) {
  const auto digest = [&](const char* name) { return fields.whole<std::uint64_t>(name); };
  return {.step = fields.whole<std::int64_t>("step"),
          .before = {digest("weights_before"), digest("optimizer_before")},
          .after = {digest("weights"), digest("optimizer")},
          .layout = digest("layout"),
          .inputs = digest("inputs"),
          .rates = digest("rates"),
          .random = digest("random"),
          .loss = fields.real("loss"),
          .passes = fields.optional_whole<int>("passes").value_or(0),
          .has_diverged = fields.flag("has_diverged"),
          .has_idle_rank = fields.flag("has_idle_rank")};
}

nlohmann::ordered_json as_json(const Fingerprint& print) {
  nlohmann::ordered_json json{{"step", print.step},
                              {"weights_before", print.before.weights},
                              {"optimizer_before", print.before.optimizer},
                              {"weights", print.after.weights},
                              {"optimizer", print.after.optimizer},
                              {"layout", print.layout},
                              {"inputs", print.inputs},
                              {"rates", print.rates},
                              {"random", print.random},
                              {"loss", finite_or_null(print.loss)},
                              {"passes", print.passes}};
  if (print.has_idle_rank) json["has_idle_rank"] = true;
  return json;
}

Fingerprint sum_of(const std::map<int, Fingerprint>& ranks) {
  Fingerprint sum;
  int losses = 0;  // only the last stage of a pipeline has one
  for (const auto& [rank, print] : ranks) {
    for (const auto end : {&Fingerprint::before, &Fingerprint::after}) {
      (sum.*end).weights += (print.*end).weights;
      (sum.*end).optimizer += (print.*end).optimizer;
    }
    for (const auto digest :
         {&Fingerprint::layout, &Fingerprint::inputs, &Fingerprint::rates, &Fingerprint::random})
      sum.*digest += print.*digest;
    sum.passes = std::max(sum.passes, print.passes);
    sum.has_diverged |= print.has_diverged;
    sum.has_idle_rank |= print.has_idle_rank;
    if (std::isnan(print.loss)) continue;
    sum.loss += print.loss;
    ++losses;
  }
  sum.loss = losses > 0 ? sum.loss / losses : std::nan("");
  return sum;
}

Save Save::read(JsonFields& fields) {
  const auto paths = fields.texts("paths");
  const auto content = fields.optional_whole<std::uint8_t>("content");
  const std::string name = fields.optional_text("name");
  return {
      .step = fields.whole<std::int64_t>("step"),
      .stage = fields.whole<int>("stage"),
      .rank = fields.whole<int>("rank"),
      .state = {fields.whole<std::uint64_t>("weights"), fields.whole<std::uint64_t>("optimizer")},
      .paths = {paths.begin(), paths.end()},
      .is_complete = fields.flag("complete"),
      .is_written = fields.flag("written"),
      .content = content ? Content{*content} : Content::state,
      .name = name.empty() && !paths.empty() ? paths.back() : name,
      .is_in_background = fields.flag("background")};
}

nlohmann::ordered_json as_json(const Save& save, std::size_t index) {
  return {{"save", index},
          {"step", save.step},
          {"stage", save.stage},
          {"rank", save.rank},
          {"weights", save.state.weights},
          {"optimizer", save.state.optimizer},
          {"paths", save.paths},
          {"complete", save.is_complete},
          {"written", save.is_written},
          {"content", save.content},
          {"name", save.name},
          {"background", save.is_in_background}};
}

nlohmann::ordered_json as_json(const Notes& notes) {
  return {{"began_ns", notes.began_ns},
          {"unseen_steps", notes.has_unseen_steps},
          {"unchecked", notes.unchecked},
          {"unfinished", notes.unfinished},
          {"snapshot", notes.snapshot.path},
          {"snapshot_step", notes.snapshot.step},
          {"stage", notes.snapshot.stage},
          {"processes", notes.snapshot.processes},
          {"snapshot_paths", notes.snapshot_paths},
          {"completed", notes.is_completed == true},
          {"completed_step", notes.first_completed_step},
          {"resumed", notes.has_resumed},
          {"hang_limit", notes.hang_limit_seconds},
          {"earlier_run", notes.earlier_run},
          {"group_difference", notes.group_difference},
          {"undone", notes.undone},
          {"unfinished_step", notes.unfinished_step},
          {"seed", notes.seed},
          {"training_failure", notes.training_failure}};
}

void History::read(std::string_view line) {
  const auto json = parse_json(line);
  if (!json || !json->is_object()) return;
  JsonFields fields(*json);
  if (const auto index = fields.optional_whole<std::size_t>("save")) {
    Save save = Save::read(fields);
    if (fields.check() && !save.paths.empty())
      (*index < saves.size() ? saves[*index] : saves.emplace_back()) = std::move(save);
  } else if (const auto step = fields.optional_whole<std::int64_t>("sample")) {
    if (Sample sample = Sample::read(fields); fields.check()) add(*step, std::move(sample));
  } else if (const auto began_ns = fields.optional_whole<std::int64_t>("began_ns")) {
    Notes read{*began_ns, fields.flag("unseen_steps"), fields.text("unchecked"),
               fields.texts("unfinished")};
    if (fields.is_set("snapshot")) {
      read.snapshot = {fields.text("snapshot"), fields.whole<std::int64_t>("snapshot_step"),
                       fields.whole<int>("stage"), fields.whole<int>("processes")};
      read.snapshot_paths = fields.texts("snapshot_paths");
    }
    if (fields.is_set("completed")) {
      read.is_completed = fields.flag("completed");
      read.first_completed_step = fields.whole<std::int64_t>("completed_step");
      read.has_resumed = fields.flag("resumed");
      read.hang_limit_seconds = fields.whole<int>("hang_limit");
      read.earlier_run = fields.text("earlier_run");
    }
    if (fields.is_set("group_difference")) read.group_difference = fields.text("group_difference");
    if (fields.is_set("undone")) {
      read.undone = fields.texts("undone");
      read.training_failure = fields.text("training_failure");
    }
    read.unfinished_step = fields.optional_whole<std::int64_t>("unfinished_step").value_or(0);
    read.seed = fields.optional_whole<std::int64_t>("seed").value_or(0);
    if (fields.check()) notes = std::move(read);
  } else if (fields.is_set("input")) {
    inputs[fields.text("input")] = fields.text("digest");
  } else if (const Fingerprint print = Fingerprint::read(fields);
             fields.check() && print.step > 0) {
    steps.push_back(print);
  }
}

void History::add(std::int64_t step, Sample sample) {
  if (samples.size() >= sampled_steps_max && !samples.contains(step))
    samples.erase(std::next(samples.begin()));
  samples[step].push_back(std::move(sample));
}

const Samples& History::samples_at(std::int64_t step) const {
  static const Samples none;
  return samples.contains(step) ? samples.at(step) : none;
}

const Save* History::newest_complete_save(Save::Content least) const {
  const auto found = std::find_if(saves.rbegin(), saves.rend(), [least](const Save& save) {
    return save.is_complete && save.content >= least;
  });
  return found == saves.rend() ? nullptr : &*found;
}

// A script whose files are never seen, as in a bucket, may save whenever it takes its state.
std::int64_t History::highest_saved_step() const {
  if (saves.empty() && !samples.empty()) return samples.rbegin()->first;
  std::int64_t step = notes.snapshot.step;
  for (const Save& save : saves) {
    if (save.is_complete || save.is_written || save.is_in_background)
      step = std::max(step, save.step);
  }
  return step;
}

bool History::has_only_export_of(std::int64_t step) const {
  return !saves.empty() && saves.back().step == step && saves.back().is_written &&
         std::ranges::count(saves, Save::Content::state, &Save::content) == 0;
}

bool History::begins_stage(std::int64_t after, std::int64_t last) const {
  const auto is_border = [&](const Fingerprint& earlier, const Fingerprint& later) {
    const bool is_other = earlier.after.optimizer != 0 || earlier.layout != later.layout ||
                          later.after.optimizer != 0;
    return later.step > after && later.step <= last && later.step - 1 == earlier.step &&
           later.before.optimizer == 0 && is_other;
  };
  return std::ranges::adjacent_find(steps, is_border) != steps.end();
}

bool History::has_uneven_ranks() const {
  return std::ranges::any_of(steps, &Fingerprint::has_idle_rank);
}

const Fingerprint* History::find_step(std::int64_t step) const {
  const auto newest_first = std::views::reverse(steps);
  const auto found = std::ranges::find(newest_first, step, &Fingerprint::step);
  return found == newest_first.end() ? nullptr : &*found;
}

std::optional<std::int64_t> History::step_with_data_of(const Fingerprint& print) const {
  const auto same = std::ranges::find_if(steps, [&](const Fingerprint& other) {
    return other.inputs == print.inputs && other.step != print.step;
  });
  return same == steps.end() ? std::nullopt : std::optional(same->step);
}

std::string History::describe_other_data(const Fingerprint& print) const {
  const auto same = step_with_data_of(print);
  return fmt::format("{}. Restore the data loader's position and its random state",
                     same ? fmt::format("the data of step {}", *same) : "other inputs than before");
}

bool History::has_other_data(const Fingerprint& print, bool is_first_of_attempt) const {
  if (print.inputs == 0) return false;
  if (const Fingerprint* const original = find_step(print.step)) {
    // Another world size has other batches, and a start may add a pass with a mock batch.
    return original->inputs != 0 && original->inputs != print.inputs &&
           original->layout == print.layout && original->passes == print.passes;
  }
  const auto follows_alike = [&](const Fingerprint& one, const Fingerprint& next) {
    return one.inputs == steps.back().inputs && next.inputs == print.inputs;
  };
  return is_first_of_attempt && step_with_data_of(print) &&
         std::ranges::adjacent_find(steps, follows_alike) == steps.end();
}

std::map<std::string, History::Difference> History::compare(const Fingerprint& first,
                                                            const Fingerprint& again) const {
  std::map<std::string, Difference> found;
  const bool has_inputs = first.inputs != 0 && again.inputs != 0;
  if (has_inputs && first.inputs != again.inputs) {
    // A model that generates its own inputs gets others once rounding has changed its weights.
    found["data"] = {describe_other_data(again),
                     /*is_unsound=*/step_with_data_of(again) || first.before == again.before};
  }
  if (first.rates != again.rates) {
    found["learning rate"] = {"another learning rate than before. Restore the scheduler's state",
                              /*is_unsound=*/true};
  }
  if (has_inputs && first.random != again.random) {
    found["random numbers"] = {other_random_numbers};
  }
  if (found.empty() && first.before == again.before &&
      std::abs(first.loss - again.loss) > loss_tolerance * std::abs(first.loss) + loss_noise) {
    found["loss"] = {fmt::format("a loss of {:.4g} instead of {:.4g}. Restore all that the loss "
                                 "depends on, such as a generator or the gradient scaler",
                                 again.loss, first.loss),
                     /*is_unsound=*/has_inputs};
  }
  return found;
}

}  // namespace teson::torchrun

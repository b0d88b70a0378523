#include "teson/cluster/torchrun/history.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::cluster::torchrun {
namespace {

// Kernels need not be deterministic, and DDP's first step uses other buckets.
constexpr double loss_tolerance = 0.01;

// The newest step after which the job had a state that `matches`.
std::optional<std::int64_t> step_with(const std::vector<Fingerprint>& steps, auto matches) {
  for (auto each = steps.rbegin(); each != steps.rend(); ++each) {
    if (matches(each->before)) return each->step - 1;
    if (matches(each->after)) return each->step;
  }
  return std::nullopt;
}

std::deque<Fingerprint> steps_from(const std::vector<Fingerprint>& steps, std::int64_t step,
                                   State state) {
  std::deque<Fingerprint> found;
  auto each = std::ranges::find_if(steps, [&](const Fingerprint& print) {
    return print.step - 1 == step && print.before == state;
  });
  for (; each != steps.end() && each->step - 1 == step && found.size() < History::steps_compared;
       ++each, ++step)
    if (found.empty() || each->layout == found.front().layout) found.push_back(*each);
  return found;
}

std::string although(const Save& save) {
  return fmt::format("although it saved '{}' after step {}", *save.paths.begin(), save.step);
}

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
          .loss = fields.real("loss")};
}

nlohmann::ordered_json as_json(const Fingerprint& print) {
  return {{"step", print.step},
          {"weights_before", print.before.weights},
          {"optimizer_before", print.before.optimizer},
          {"weights", print.after.weights},
          {"optimizer", print.after.optimizer},
          {"layout", print.layout},
          {"inputs", print.inputs},
          {"rates", print.rates},
          {"random", print.random},
          {"loss", finite_or_null(print.loss)}};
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
    if (std::isnan(print.loss)) continue;
    sum.loss += print.loss;
    ++losses;
  }
  sum.loss = losses > 0 ? sum.loss / losses : std::nan("");
  return sum;
}

Save Save::read(JsonFields& fields) {
  const auto paths = fields.texts("paths");
  if (paths.empty()) fields.wrong("paths", "at least one");
  return {
      .step = fields.whole<std::int64_t>("step"),
      .stage = fields.whole<int>("stage"),
      .rank = fields.whole<int>("rank"),
      .state = {fields.whole<std::uint64_t>("weights"), fields.whole<std::uint64_t>("optimizer")},
      .paths = {paths.begin(), paths.end()},
      .is_complete = fields.flag("complete")};
}

nlohmann::ordered_json as_json(const Save& save, std::size_t index) {
  return {{"save", index},
          {"step", save.step},
          {"stage", save.stage},
          {"rank", save.rank},
          {"weights", save.state.weights},
          {"optimizer", save.state.optimizer},
          {"paths", save.paths},
          {"complete", save.is_complete}};
}

void History::read(std::string_view line) {
  const auto json = parse_json(line);
  if (!json || !json->is_object()) return;
  JsonFields fields(*json);
  if (const auto index = fields.optional_whole<std::size_t>("save")) {
    Save save = Save::read(fields);
    if (fields.check())
      (*index < saves.size() ? saves[*index] : saves.emplace_back()) = std::move(save);
  } else if (const Fingerprint print = Fingerprint::read(fields);
             fields.check() && print.step > 0) {
    steps.push_back(print);
  }
}

const Save* History::newest_complete_save() const {
  const auto found =
      std::find_if(saves.rbegin(), saves.rend(), [](const Save& save) { return save.is_complete; });
  return found == saves.rend() ? nullptr : &*found;
}

Landing History::locate(const std::map<int, Fingerprint>& ranks) const {
  using enum Landing::Kind;
  const Fingerprint first = sum_of(ranks);
  const State loaded = first.before;
  const Save* const saved = newest_complete_save();
  const std::int64_t presumed = saved != nullptr ? saved->step : 0;
  if (loaded.weights == 0)
    return {unchecked, presumed, "not checked: its parameters cannot be sampled"};
  auto whole = step_with(steps, [&](State state) { return state == loaded; });
  // A warm-up may begin with steps that change nothing.
  if (whole && loaded == steps.front().before) {
    if (loaded == steps.back().after)
      return {unchecked, presumed, "presumably; not checked: the sampled state never changed"};
    whole = 0;
  }
  if (whole > 0)
    return {checked, *whole, "weights and optimizer state match",
            steps_from(steps, *whole, loaded)};
  const auto weights =
      step_with(steps, [&](State state) { return state.weights == loaded.weights; });
  if (!whole && weights > 0) {
    return {wrong_state, *weights,
            fmt::format("the script loaded the weights of step {}, but {}", *weights,
                        loaded.optimizer == 0 ? "no optimizer state"
                                              : "not that step's optimizer state on every rank")};
  }
  // An elastic job may be back at an earlier size, with a checkpoint from another one.
  const bool knows_layout = std::ranges::count(steps, first.layout, &Fingerprint::layout) > 0 &&
                            std::ranges::all_of(steps, [&](const Fingerprint& print) {
                              return print.step < presumed - 1 || print.layout == first.layout;
                            });
  for (auto save = saves.rbegin(); !whole && save != saves.rend(); ++save) {
    if (!ranks.contains(save->rank) || ranks.at(save->rank).before != save->state) continue;
    // Otherwise the other ranks' state is known too, and would have matched.
    if (!knows_layout || steps.back().step <= save->step)
      return {unchecked, save->step,
              fmt::format("rank {}'s state matches; the others are not checked", save->rank)};
    return {wrong_state, save->step,
            fmt::format("rank {} loaded the weights of step {}, but another rank did not",
                        save->rank, save->step)};
  }
  if (saved == nullptr) return {unchecked, 0, "not checked: no complete checkpoint was seen"};
  if (weights) return {starts_over, 0, "the script started over, " + although(*saved)};
  if (loaded.optimizer == 0 && saved->state.optimizer != 0)
    return {starts_over, 0,
            "the script started with other weights and no optimizer state, " + although(*saved)};
  if (!knows_layout)
    return {unchecked, presumed,
            "presumably; not checked: the world size or the parameters have changed"};
  return {wrong_state, presumed, "the script loaded weights that it had at no earlier step"};
}

Landing History::locate_torchft(std::int64_t step) const {
  if (const Save* saved = newest_complete_save(); saved != nullptr && step == 0)
    return {Landing::Kind::starts_over, 0, "the script started over, " + although(*saved)};
  return {Landing::Kind::unchecked, step, "by torchft's count; the state is not checked"};
}

std::map<std::string, std::string> History::compare(const Fingerprint& first,
                                                    const Fingerprint& again) const {
  std::map<std::string, std::string> found;
  if (first.inputs != again.inputs) {
    const auto same = std::ranges::find(steps, again.inputs, &Fingerprint::inputs);
    found["data"] =
        fmt::format("{}. Restore the data loader's position and its random state",
                    same == steps.end() ? "other inputs than before"
                                        : fmt::format("the data of step {}", same->step));
  }
  if (first.rates != again.rates)
    found["learning rate"] = "another learning rate than before. Restore the scheduler's state";
  if (first.random != again.random)
    found["random numbers"] =
        "other random numbers than before, as for dropout. Restore each rank's RNG state";
  if (found.empty() && first.before == again.before &&
      std::abs(first.loss - again.loss) > loss_tolerance * std::abs(first.loss)) {
    found["loss"] = fmt::format(
        "a loss of {:.4g} instead of {:.4g}. Restore the model's buffers and frozen weights, and "
        "the gradient scaler",
        again.loss, first.loss);
  }
  return found;
}

}  // namespace teson::cluster::torchrun

#include "teson/torchrun/samples.h"

#include <algorithm>
#include <bit>
#include <cstddef>

#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

using Likeness = Comparison::Finding;

constexpr std::size_t roundings = 3;
// The most sign bits, out of 62, in which related weights differ. Unrelated weights differ in half
// of the bits, and in so few only once in 30,000 times.
constexpr int related_signs_max = 15;

std::optional<Likeness> equality(const std::vector<std::int64_t>& one,
                                 const std::vector<std::int64_t>& other) {
  for (std::size_t each = 0; each < roundings; ++each)
    if (one[each] == other[each] && (each == 0 || one[each] != 0))
      return each == 0 ? Likeness::same : Likeness::rounded;
  return std::nullopt;
}

bool corresponds(const Sample& one, const Sample& other, int others_rank) {
  return other.rank == others_rank && one.layout == other.layout &&
         one.parameters.size() == other.parameters.size();
}

// Parameters that have never changed are no evidence.
Likeness compare_weights(const Sample& loaded, const Sample& known, const Samples& initial) {
  if (loaded.is_shared || loaded.weights == known.weights) return Likeness::same;
  const auto is_initial = [&](const Sample& sample, std::size_t index) {
    return std::ranges::any_of(initial, [&](const Sample& first) {
      return corresponds(sample, first, sample.rank) &&
             first.parameters[index] == sample.parameters[index];
    });
  };
  int changed = 0;
  int restored = 0;
  int reset = 0;
  for (std::size_t index = 0; index < known.parameters.size(); ++index) {
    if (is_initial(known, index)) continue;
    ++changed;
    if (loaded.parameters[index] == known.parameters[index]) ++restored;
    if (is_initial(loaded, index)) ++reset;
  }
  if (reset < changed && equality(loaded.weights, known.weights)) return Likeness::rounded;
  if (restored > 0 && 2 * (restored + reset) >= changed) return Likeness::partial_weights;
  const bool is_related = std::popcount(loaded.signs ^ known.signs) <= related_signs_max;
  // Rounding alone takes many biases and norms back to their initial values.
  const bool is_reset = changed > 0 && reset == changed;
  return is_related && !is_reset ? Likeness::similar_weights : Likeness::unloaded_weights;
}

Likeness compare_optimizer(const Sample& loaded, const Sample& known) {
  if (const auto found = equality(loaded.optimizer, known.optimizer)) return *found;
  if (loaded.optimizer.front() == 0) return Likeness::no_optimizer;
  // Replicas may divide the optimizer's state among them.
  return loaded.rank == known.rank ? Likeness::other_optimizer : Likeness::same;
}

struct UnitMatch {
  Likeness weights{}, optimizer{};
  int distance() const { return static_cast<int>(weights) + static_cast<int>(optimizer); }
};

// The rank whose `known` samples to compare with `loaded`: the same rank, or a replica that saved.
int saver_for(const Sample& loaded, const Samples& known, const Samples& initial) {
  std::set<int> savers;
  for (const Sample& each : known)
    savers.insert(each.rank);
  if (savers.contains(loaded.rank)) return loaded.rank;
  for (const Sample& own : initial) {
    if (!corresponds(loaded, own, loaded.rank)) continue;
    for (const Sample& other : initial)
      if (savers.contains(other.rank) && other.weights == own.weights) return other.rank;
  }
  return loaded.rank;
}

}  // namespace

Sample Sample::read(JsonFields& fields) {
  Sample sample{.rank = fields.whole<int>("rank"),
                .unit = fields.whole<int>("unit"),
                .layout = fields.whole<std::uint64_t>("layout"),
                .weights = fields.numbers("weights"),
                .optimizer = fields.numbers("optimizer"),
                .parameters = fields.numbers("parameters"),
                .signs = fields.whole<std::uint64_t>("signs"),
                .is_saved = fields.flag("is_saved"),
                .is_shared = fields.flag("is_shared")};
  if (sample.weights.size() != roundings || sample.optimizer.size() != roundings)
    fields.wrong("weights", "three digests, as of the optimizer");
  return sample;
}

nlohmann::ordered_json as_json(const Sample& sample, std::int64_t step) {
  return {{"sample", step},
          {"rank", sample.rank},
          {"unit", sample.unit},
          {"layout", sample.layout},
          {"weights", sample.weights},
          {"optimizer", sample.optimizer},
          {"parameters", sample.parameters},
          {"signs", sample.signs},
          {"is_saved", sample.is_saved},
          {"is_shared", sample.is_shared}};
}

std::optional<Comparison> compare_samples(const Samples& loaded, const Samples& known,
                                          const Samples& initial) {
  Comparison result;
  std::map<int, std::size_t> matched_units;
  int matches = 0;
  for (const Sample& own : loaded) {
    const int saver = saver_for(own, known, initial);
    std::optional<UnitMatch> best;
    for (const Sample& other : known) {
      if (!corresponds(own, other, saver) || (other.is_shared && !own.is_shared)) continue;
      const UnitMatch match{compare_weights(own, other, initial), compare_optimizer(own, other)};
      if (!best || match.distance() < best->distance()) best = match;
    }
    if (!best) continue;
    for (const Likeness finding : {best->weights, best->optimizer}) {
      int& rank = result.first_rank.try_emplace(finding, own.rank).first->second;
      rank = std::min(rank, own.rank);
    }
    result.ranks.insert(own.rank);
    result.has_weights |= !own.is_shared && best->weights != Likeness::unloaded_weights;
    result.distance += best->distance();
    ++matched_units[own.rank];
    ++matches;
  }
  if (matches == 0) return std::nullopt;
  result.distance /= matches;
  std::map<int, std::set<int>> saved_units;
  for (const Sample& each : known)
    if (each.is_saved) saved_units[each.rank].insert(each.unit);
  for (const auto& [rank, units] : matched_units) {
    const int saver = saved_units.contains(rank) ? rank : known.front().rank;
    result.has_idle_units |= units < saved_units[saver].size();
  }
  return result;
}

}  // namespace teson::torchrun

#include "teson/graph/internal/grouping.h"

#include <algorithm>
#include <limits>
#include <map>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/contains.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/translate.h"
#include "teson/graph/internal/views.h"

namespace teson::graph {
namespace {

constexpr std::int64_t never = std::numeric_limits<std::int64_t>::max();
// Longer rows would not fit into a processor's cache.
constexpr std::int64_t columns_max = 1 << 18;

// Finds out whether a region can compute a node, and what it then reads.
class Trial final : public RegionInMaking {
 public:
  using RegionInMaking::RegionInMaking;

  Variable read(ValueId value, std::span<const std::int64_t> shape) override {
    reads.push_back(value);
    fits &= RegionBuilder::fits(graph.at(value));
    return fits ? builder.input(graph.at(value), shape) : builder.constant(0);
  }
  Variable read_columns(ValueId value) override {
    reads.push_back(value);
    fits &= graph.at(value).dtype == at::kLong && graph.at(value).sizes.size() == 1;
    return builder.constant(0);
  }

  std::vector<ValueId> reads;
  bool fits = true;
};

}  // namespace

Grouping::Grouping(const Graph& graph)
    : graph_(graph),
      makers_(graph::makers(graph)),
      items_(graph.nodes.size()),
      readers_(graph.values.size()),
      done_(graph.nodes.size(), 1) {
  classify();
  place_in_gaps();
  std::map<std::int64_t, std::vector<std::size_t>> gaps;
  for (std::size_t place = 0; place < items_.size(); ++place) {
    const Role role = items_[place].role;
    if (role == Role::region || role == Role::adds) gaps[items_[place].gap].push_back(place);
  }
  for (auto& [gap, places] : gaps)
    cut_gap(std::move(places));
}

ValueId Grouping::reshaped(ValueId value) const {
  while (makers_[index(value)] >= 0) {
    const Node& maker = graph_.nodes[index(makers_[index(value)])];
    if (!shows_one(graph_, maker)) break;
    const Value &to = graph_.at(value), &from = graph_.at(maker.arguments[0].values[0]);
    if (!to.contiguous() || !from.contiguous() || to.offset != from.offset ||
        to.elements() != from.elements() || to.dtype != from.dtype)
      break;
    value = maker.arguments[0].values[0];
  }
  return value;
}

ValueId Grouping::viewed(ValueId value) const {
  return graph::viewed(graph_, makers_, value);
}

bool Grouping::leaves_regions(ValueId value) const {
  return std::ranges::any_of(readers_[index(value)], [&](std::size_t reader) {
    return reader == items_.size() || items_[reader].role == Role::fixed;
  });
}

const Node* Grouping::cheap_maker(ValueId value, Phase phase) const {
  const Value& made = graph_.at(value);
  for (ValueId link = value; makers_[index(link)] >= 0;) {
    const std::size_t place = index(makers_[index(link)]);
    const Node& node = graph_.nodes[place];
    if (items_[place].role != Role::region || node.phase != phase ||
        !(node.op->hasTag(at::Tag::pointwise) || node.name() == "aten::_to_copy"))
      break;
    std::vector<ValueId> large = items_[place].reads;
    std::erase_if(large,
                  [&](ValueId read) { return graph_.at(read).elements() < made.elements(); });
    if (large.size() != 1) break;
    link = large.front();
    if (c10::elementSize(graph_.at(link).dtype) <= c10::elementSize(made.dtype))
      return &graph_.nodes[index(makers_[index(value)])];
  }
  return nullptr;
}

bool Grouping::fits_region(std::size_t place, Item& item) const {
  const Node& node = graph_.nodes[place];
  if (!node.op || node.random || !node.adds_to.empty() || node.results.empty() ||
      node.results[0] == no_value)
    return false;
  // The largest array says over which rows and columns a node works.
  const Value* widest = &graph_.at(node.results[0]);
  for (const ValueId value : operands_of(node))
    if (graph_.at(value).elements() > widest->elements()) widest = &graph_.at(value);
  item.columns = widest->sizes.empty() ? 1 : widest->sizes.back();
  if (widest->elements() == 0 || item.columns > columns_max) return false;
  item.rows = widest->elements() / item.columns;
  Trial trial(graph_, makers_, RegionBuilder(item.rows, item.columns));
  const RegionBuilder::Variable result = trial.add(node);
  if (result == RegionInMaking::no_variable || !trial.fits) return false;
  for (std::size_t i = 1; i < node.results.size(); ++i)
    if (node.results[i] != no_value && !readers_[index(node.results[i])].empty()) return false;
  const Value& value = graph_.at(node.results[0]);
  item.column_sum = trial.builder.is_column_sum(result);
  if (item.column_sum) {
    const auto& readers = readers_[index(node.results[0])];
    const bool only_added = std::all_of(readers.begin(), readers.end(), [&](std::size_t reader) {
      return reader < items_.size() && items_[reader].role == Role::adds;
    });
    if (!only_added && (value.dtype != at::kFloat || !value.contiguous())) return false;
  } else if (!RegionBuilder::fits(value)) {
    return false;
  }
  item.reads = std::move(trial.reads);
  return true;
}

// Whether a node adds to a gradient what a region sums up.
bool Grouping::adds_column_sum(const Node& node) const {
  if (node.name() != "aten::add_.Tensor" || node.adds_to.empty() ||
      !graph_.at(node.adds_to[0]).contiguous() || node.arguments[1].is_constant() ||
      node.arguments[2].constant.toScalar().toDouble() != 1)
    return false;
  const std::int32_t maker = makers_[index(reshaped(node.arguments[1].values[0]))];
  Item item;
  return maker >= 0 && fits_region(index(maker), item) && item.column_sum;
}

// From the last node to the first, so that the readers of a node's results are known.
void Grouping::classify() {
  for (const Output& output : graph_.outputs)
    readers_[index(viewed(output.value))].push_back(graph_.nodes.size());
  for (std::size_t place = graph_.nodes.size(); place-- > 0;) {
    const Node& node = graph_.nodes[place];
    Item& item = items_[place];
    if (node.empty()) {
      item.role = Role::skipped;
      continue;
    }
    if (shows_one(graph_, node)) {
      item.role = Role::view;
      continue;
    }
    const bool read = std::any_of(node.results.begin(), node.results.end(), [&](ValueId result) {
      return result != no_value && !readers_[index(result)].empty();
    });
    if (is_computed_by_readers(graph_, node) && !read) {
      item.role = Role::skipped;
      continue;
    }
    if (fits_region(place, item)) {
      item.role = Role::region;
    } else {
      item.reads = operands_of(node);
      if (adds_column_sum(node)) {
        item.role = Role::adds;
        item.reads = {node.arguments[1].values[0]};
      }
    }
    for (const ValueId value : item.reads)
      readers_[index(viewed(value))].push_back(place);
  }
}

// What is element-wise runs as late as those who need it allow, so that nothing is kept for long;
// or earlier, together with others that read the same.
void Grouping::place_in_gaps() {
  std::vector<std::int64_t> number(items_.size()), latest(items_.size(), never);
  std::int64_t fixed = 0;
  for (std::size_t place = 0; place < items_.size(); ++place)
    number[place] = items_[place].role == Role::fixed ? fixed++ : fixed;
  for (std::size_t place = items_.size(); place-- > 0;) {
    if (items_[place].role != Role::region) continue;
    for (const std::size_t reader : readers_[index(graph_.nodes[place].results[0])]) {
      if (reader == items_.size()) continue;
      latest[place] = std::min(
          latest[place], items_[reader].role == Role::fixed ? number[reader] : latest[reader]);
    }
  }
  for (std::size_t place = 0; place < items_.size(); ++place)
    items_[place].gap = latest[place];
  // Twice, since the first of two nodes may have to follow the second.
  for (int round = 0; round < 2; ++round) {
    for (std::size_t place = 0; place < items_.size(); ++place) {
      Item& item = items_[place];
      if (item.role != Role::region && item.role != Role::adds) continue;
      std::int64_t earliest = 0;
      for (const ValueId value : item.reads) {
        const std::int32_t maker = makers_[index(viewed(value))];
        if (maker < 0) continue;
        const auto from = index(maker);
        earliest = std::max(earliest,
                            items_[from].role == Role::fixed ? number[from] + 1 : items_[from].gap);
      }
      item.gap = latest[place] == never ? earliest : shared_gap(place, earliest);
    }
  }
}

std::int64_t Grouping::shared_gap(std::size_t place, std::int64_t earliest) const {
  const Item& item = items_[place];
  std::int64_t gap = item.gap;
  const auto consider = [&](std::size_t other) {
    if (other >= items_.size() || items_[other].role != Role::region) return;
    const Item& with = items_[other];
    if (with.rows == item.rows && with.columns == item.columns && with.gap >= earliest &&
        graph_.nodes[other].phase == graph_.nodes[place].phase)
      gap = std::min(gap, with.gap);
  };
  for (const ValueId value : item.reads) {
    const ValueId from = viewed(value);
    if (graph_.at(from).elements() != item.rows * item.columns) continue;
    if (makers_[index(from)] >= 0) consider(index(makers_[index(from)]));
    for (const std::size_t reader : readers_[index(from)])
      consider(reader);
  }
  return gap;
}

// Whether all that a node reads is there: made before the group, or a row at a time within it.
bool Grouping::can_join(const Item& item, const Group& group) const {
  const bool fits = item.rows == group.rows &&
                    (item.columns == group.columns || item.columns == 1 || group.columns == 1);
  if (item.role != Role::adds && !fits) return false;
  for (const ValueId value : item.reads) {
    const std::int32_t maker = makers_[index(viewed(value))];
    if (maker < 0) continue;
    const auto from = index(maker);
    if (done_[from] && item.role != Role::adds) continue;
    if (!contains(group.places, from)) return false;
    const ValueId whole = reshaped(value);
    if (whole != viewed(value) || items_[from].column_sum != (item.role == Role::adds))
      return false;
    if (item.role == Role::adds) continue;
    const Value &read = graph_.at(value), &made = graph_.at(whole);
    if (read.sizes.empty() || made.sizes.empty() || read.sizes.back() != made.sizes.back() ||
        read.elements() != item.rows * read.sizes.back())
      return false;
  }
  return true;
}

// The nodes of one gap, in groups each of which needs only those before it.
void Grouping::cut_gap(std::vector<std::size_t> places) {
  for (const std::size_t place : places)
    done_[place] = 0;
  while (!places.empty()) {
    Group group;
    // The first one that needs no others; of those with columns, if there are any.
    std::size_t first = places.size();
    for (std::size_t i = 0; i < places.size(); ++i) {
      const Item& item = items_[places[i]];
      const Group alone{item.rows, item.columns, {}};
      if (!can_join(item, alone)) continue;
      if (first == places.size() || (items_[places[first]].columns == 1 && item.columns > 1))
        first = i;
    }
    TESON_CHECK(first < places.size());
    group.rows = items_[places[first]].rows;
    group.columns = items_[places[first]].columns;
    for (bool grows = true; grows;) {
      grows = false;
      std::vector<std::size_t> rest;
      for (const std::size_t place : places) {
        if (can_join(items_[place], group)) {
          group.places.push_back(place);
          group.columns =
              std::max(group.columns,
                       items_[place].role == Role::adds ? std::int64_t{1} : items_[place].columns);
          grows = true;
        } else {
          rest.push_back(place);
        }
      }
      places = std::move(rest);
    }
    for (const std::size_t place : group.places)
      done_[place] = 1;
    std::sort(group.places.begin(), group.places.end());
    groups_.push_back(std::move(group));
  }
}

}  // namespace teson::graph

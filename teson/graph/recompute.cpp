#include <algorithm>
#include <span>
#include <string>
#include <string_view>
#include <unordered_map>
#include <utility>
#include <vector>

#include "teson/base/contains.h"
#include "teson/base/module_name.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/views.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// By place in Graph::nodes: whether a node of the forward pass runs again in the backward pass.
using Choice = std::vector<bool>;

// Lets the backward pass compute again what was chosen, just before it first reads it.
class Repetition {
 public:
  Repetition(Graph& graph, Choice again)
      : graph_(graph),
        makers_(makers(graph)),
        again_(std::move(again)),
        copies_(graph.values.size(), no_value) {
    for (const Node& node : graph.nodes)
      views_.push_back(shows_one(graph, node));
    before_ = std::exchange(graph.nodes, {});
  }

  bool run() {
    // What is added to the gradient of weights comes after the gradient that is passed on. So a
    // region can compute what both need.
    const std::size_t none = before_.size();
    std::size_t waiting = none;
    const auto put_waiting = [&] {
      if (waiting != none) put(std::exchange(waiting, none));
    };
    for (std::size_t place = 0; place < before_.size(); ++place) {
      const Node& node = before_[place];
      const bool waits = node.results.empty() && lacks_copies(node);
      if (!node.adds_to.empty() || node.random) put_waiting();
      if (waits) {
        waiting = place;
        continue;
      }
      put(place);
      if (!views_[place]) put_waiting();
    }
    put_waiting();
    return !storages_.empty();
  }

 private:
  // Whether a value is to be computed again, or shows one that is.
  bool is_again(ValueId value) const {
    std::int32_t maker = value == no_value ? -1 : makers_[index(value)];
    while (maker >= 0 && before_[index(maker)].phase == Phase::forward) {
      if (!views_[index(maker)]) return again_[index(maker)];
      maker = makers_[index(before_[index(maker)].arguments[0].values[0])];
    }
    return false;
  }

  // Whether a node reads what is computed again, but has not been yet.
  bool lacks_copies(const Node& node) const {
    if (node.phase == Phase::forward) return false;
    return std::ranges::any_of(node.arguments, [&](const Argument& argument) {
      return std::ranges::any_of(argument.values, [&](ValueId value) {
        return is_again(value) && copies_[index(value)] == no_value;
      });
    });
  }

  // Lets a node of the backward pass read what is computed again, after that is done.
  void read_anew(Node& node) {
    for (Argument& argument : node.arguments)
      for (ValueId& value : argument.values)
        value = anew(value);
  }

  ValueId anew(ValueId value) {
    if (!is_again(value)) return value;
    if (copies_[index(value)] == no_value) {
      Node node = before_[index(makers_[index(value)])];
      node.phase = Phase::backward;
      read_anew(node);
      for (ValueId& result : node.results)
        if (result != no_value) result = copies_[index(result)] = copy(result);
      graph_.nodes.push_back(std::move(node));
    }
    return copies_[index(value)];
  }

  ValueId copy(ValueId value) {
    Value made = graph_.at(value);
    const auto [storage, first] =
        storages_.try_emplace(made.storage, static_cast<std::int32_t>(graph_.storages.size()));
    if (first) {
      Storage like = graph_.storages[index(made.storage)];
      graph_.storages.push_back(std::move(like));
    }
    made.storage = storage->second;
    graph_.values.push_back(std::move(made));
    return static_cast<ValueId>(graph_.values.size() - 1);
  }

  void put(std::size_t place) {
    Node node = before_[place];
    if (node.phase == Phase::backward) {
      read_anew(node);
      for (const ValueId result : node.results) {
        if (views_[place] && result != no_value)
          graph_.values[index(result)].storage = graph_.at(node.arguments[0].values[0]).storage;
      }
    }
    graph_.nodes.push_back(std::move(node));
  }

  Graph& graph_;
  std::vector<std::int32_t> makers_;
  Choice again_;
  std::vector<bool> views_;      // by place
  std::vector<Node> before_;     // the nodes as they were
  std::vector<ValueId> copies_;  // by value, of those that are computed again
  std::unordered_map<std::int32_t, std::int32_t> storages_;  // theirs by the original ones
};

// Chooses element-wise work whose results take more memory than what else would have to be kept for
// them. Mostly that is nothing: the norm's input is kept, and so its result need not be.
class LightWork {
 public:
  explicit LightWork(const Graph& graph)
      : graph_(graph),
        makers_(makers(graph)),
        read_later_(graph.values.size()),
        kept_(graph.values.size()),
        sources_(graph.values.size()) {
    for (const Node& node : graph.nodes) {
      if (node.phase == Phase::forward) continue;
      for_each_read(node, [&](ValueId value) { read_later_[index(value)] = true; });
    }
  }

  Choice choose() {
    Choice again(graph_.nodes.size());
    for (std::size_t place = 0; place < graph_.nodes.size(); ++place) {
      const Node& node = graph_.nodes[place];
      if (node.phase == Phase::backward || shows_one(graph_, node)) continue;
      for (const ValueId result : node.results)
        if (result != no_value) sources_[index(result)] = {result};
      if (is_light(node)) {
        const ValueId result = node.results[0];
        Sources sources = missing_for(node);
        std::size_t bytes = 0;
        for (const ValueId source : sources)
          bytes += bytes_of(graph_.at(source));
        again[place] = bytes < bytes_of(graph_.at(result));
        if (again[place]) sources_[index(result)] = std::move(sources);
      }
      for (const ValueId result : node.results) {
        if (result == no_value || !read_later_[index(result)]) continue;
        for (const ValueId source : sources_[index(result)])
          kept_[index(source)] = true;
      }
    }
    return again;
  }

 private:
  using Sources = std::vector<ValueId>;

  bool is_light(const Node& node) const {
    if (!node.op || node.random || !node.adds_to.empty() || node.results.size() != 1 ||
        node.results[0] == no_value)
      return false;
    const std::string_view name = node.op->operator_name().name;
    // Sequence parallelism saves memory only if the gathered matrix is not kept.
    if (name == "mesh::all_gather") return graph_.at(node.arguments[0].values[0]).sizes.size() > 1;
    return node.op->hasTag(at::Tag::pointwise) || name == "aten::_to_copy" || name == "aten::roll";
  }

  template <typename Function>
  void for_each_read(const Node& node, Function function) const {
    for (const Argument& argument : node.arguments) {
      for (const ValueId value : argument.values)
        if (value != no_value) function(viewed(graph_, makers_, value));
    }
  }

  // What else has to be kept so that a node can run again.
  Sources missing_for(const Node& node) const {
    Sources missing;
    for_each_read(node, [&](ValueId value) {
      for (const ValueId source : sources_[index(value)]) {
        if (!kept_[index(source)] && !contains(missing, source)) missing.push_back(source);
      }
    });
    return missing;
  }

  const Graph& graph_;
  std::vector<std::int32_t> makers_;
  std::vector<bool> read_later_;  // in the backward pass
  std::vector<bool> kept_;
  std::vector<Sources> sources_;  // what has to be kept to have a value in the backward pass
};

// All work within blocks but those that are `left_out`. What one block reads of another is kept.
Choice work_of_blocks(const Graph& graph, std::span<const std::string> left_out) {
  Choice again(graph.nodes.size());
  const std::vector<std::int32_t> made_by = makers(graph);
  for (std::size_t place = 0; place < graph.nodes.size(); ++place) {
    const Node& node = graph.nodes[place];
    const std::string_view block = block_of(node.module);
    if (node.phase == Phase::backward || is_view(graph, node) || block.empty()) continue;
    again[place] = !node.random && node.adds_to.empty() && !contains(left_out, block);
    for (const Argument& argument : node.arguments) {
      for (const ValueId value : argument.values) {
        const std::int32_t maker =
            value == no_value ? -1 : made_by[index(viewed(graph, made_by, value))];
        if (maker >= 0 && block_of(graph.nodes[index(maker)].module) != block)
          again[index(maker)] = false;
      }
    }
  }
  return again;
}

}  // namespace

bool recompute(Graph& graph) {
  return Repetition(graph, LightWork(graph).choose()).run();
}

std::vector<std::string> blocks_with_weights(const Graph& graph) {
  const auto is_weight = [&](ValueId value) {
    return graph.storage_of(value).place == Place::parameter;
  };
  std::vector<std::string> blocks;
  for (const Node& node : graph.nodes) {
    const std::string_view block = block_of(node.module);
    if (node.phase == Phase::forward && !block.empty() &&
        std::ranges::any_of(operands_of(node), is_weight) && !contains(blocks, block))
      blocks.emplace_back(block);
  }
  return blocks;
}

bool recompute_blocks(Graph& graph, int count) {
  const std::vector<std::string> blocks = blocks_with_weights(graph);
  const auto left_out = std::span(blocks).subspan(std::min(index(count), blocks.size()));
  return Repetition(graph, work_of_blocks(graph, left_out)).run();
}

}  // namespace teson::graph

#include <algorithm>
#include <cstdint>
#include <iterator>
#include <memory>
#include <set>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include <ATen/core/Reduction.h>

#include "teson/base/append.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/round_up.h"
#include "teson/graph/internal/sort_tokens.h"
#include "teson/graph/internal/views.h"
#include "teson/graph/loops.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// Logits of a chunk in fp32. They are there twice, with their gradient. Each chunk reads the head
// and the gradient of its weights once more: with half of this a pass took 3 % longer.
constexpr std::int64_t chunk_bytes = 16 << 20;

// A large vocabulary leaves so few rows that the GEMMs would wait for memory. On CPUs, half of all
// tokens is the compromise for small batches. plan/memory.cpp has the same rule.
std::int64_t rows_min(Target target, std::int64_t tokens) {
  return target == Target::gpu ? 2048 : std::clamp<std::int64_t>((tokens + 1) / 2, 128, 512);
}

Node make_node(const char* name, const char* overload, std::vector<Argument> arguments,
               ValueId result) {
  Node node;
  node.op = find_operator(name, overload);
  node.arguments = std::move(arguments);
  if (result != no_value) node.results = {result};
  return node;
}

// The work between a hidden state for each token and the sum of the tokens' losses: the product
// with the head, the loss, and what differentiates them. It is done row by row, or sums up rows.
class Head {
 public:
  /// `loss`: the place of an aten::nll_loss_forward.
  Head(Graph& graph, std::size_t loss) : graph_(graph), makers_(makers(graph)), loss_(loss) {}

  bool chunk(bool sorts) {
    if (!find()) return false;
    const std::int64_t tokens = graph_.at(hidden_).sizes[0];
    const std::int64_t rows_max = std::max(rows_min(graph_.target, tokens),
                                           chunk_bytes / (columns_ * std::int64_t{sizeof(float)}));
    const std::int64_t chunks = (tokens + rows_max - 1) / rows_max;
    if (chunks < 2) return false;
    if (weight_gradient_ != no_value) {
      gradient_ = take_from_sum(graph_, weight_gradient_);
      if (gradient_ == no_value) return false;
    }
    sorted_ = {hidden_, targets_, hidden_gradient_};
    if (sorts) sort_tokens();
    const std::int64_t rows = round_up((tokens + chunks - 1) / chunks, 16);
    for (std::int64_t begin = 0; begin < tokens; begin += rows)
      add_chunk(begin, std::min(rows, tokens - begin));
    join();
    put();
    return true;
  }

 private:
  const Node& node(std::size_t place) const { return graph_.nodes[place]; }
  std::string name_of_maker(ValueId value) const {
    const std::int32_t maker = makers_[index(viewed(graph_, makers_, value))];
    return maker < 0 ? "" : node(index(maker)).name();
  }
  // Whether a value shows logits or what was made of them: a row for each token.
  bool is_row_wise(ValueId value) const {
    return value != no_value && row_wise_.contains(viewed(graph_, makers_, value));
  }

  // From the loss back to the product, then forwards all that reads what lies in between.
  bool find() {
    const Node& loss = node(loss_);
    if (!loss.arguments[2].is_none() || loss.arguments[3].constant.toInt() != at::Reduction::Sum ||
        graph_.at(loss.arguments[0].values[0]).sizes.size() != 2)
      return false;
    targets_ = loss.arguments[1].values[0];
    ValueId logits = loss.arguments[0].values[0];
    for (std::string name; (name = name_of_maker(logits)) != "aten::mm";) {
      if (name != "aten::_log_softmax" && name != "aten::_to_copy") return false;
      logits = node(index(makers_[index(viewed(graph_, makers_, logits))])).arguments[0].values[0];
    }
    logits = viewed(graph_, makers_, logits);
    const std::size_t product = index(makers_[index(logits)]);
    hidden_ = node(product).arguments[0].values[0];
    columns_ = graph_.at(logits).sizes[1];
    members_ = {product};
    row_wise_ = {logits};
    for (std::size_t place = product + 1; place < graph_.nodes.size(); ++place) {
      const Node& reader = node(place);
      const bool reads = std::ranges::any_of(reader.arguments, [&](const Argument& argument) {
        return std::ranges::any_of(argument.values,
                                   [&](ValueId read) { return is_row_wise(read); });
      });
      if (!reads || shows_one(graph_, reader)) continue;
      if (!can_chunk(place)) return false;
      members_.push_back(place);
    }
    return true;
  }

  // Whether a node that reads logits, or what was made of them, can do it for some rows at a time.
  bool can_chunk(std::size_t place) {
    const Node& reader = node(place);
    if (reader.arguments[0].values.empty()) return false;
    const std::string name = reader.name();
    if (name == "aten::mm") {
      if (reader.phase == Phase::forward) return false;  // its result is no gradient
      const bool transposed = !graph_.at(reader.arguments[0].values[0]).contiguous();
      ValueId& result = transposed ? weight_gradient_ : hidden_gradient_;
      const ValueId other = reader.arguments[1].values[0];
      if (result != no_value || is_row_wise(other) || (transposed && other != hidden_))
        return false;
      result = reader.results[0];
      return graph_.at(result).contiguous();
    }
    const Value& read = graph_.at(reader.arguments[0].values[0]);
    const auto is_over_columns = [&](std::size_t dimension) {
      const std::int64_t which = reader.arguments[dimension].constant.toInt();
      return read.sizes.size() == 2 && (which == 1 || which == -1);
    };
    if (name == "aten::nll_loss_forward") return place == loss_;
    row_wise_.insert(reader.results[0]);
    if (name == "aten::_log_softmax") return is_over_columns(1);
    if (name == "aten::_log_softmax_backward_data") return is_over_columns(2);
    if (name == "aten::nll_loss_backward") return find_scale(reader.arguments[0].values[0]);
    return name == "aten::_to_copy" && read.contiguous();
  }

  // The loss's gradient must be known before the loss: 1, times or over numbers such as a count.
  bool find_scale(ValueId gradient) {
    while (graph_.at(gradient).sizes.empty()) {
      const std::int32_t maker = makers_[index(viewed(graph_, makers_, gradient))];
      if (maker < 0) return false;
      const Node& factor = node(index(maker));
      scale_.insert(scale_.begin(), index(maker));
      const std::string name = factor.name();
      if (name == "aten::ones_like") return true;
      if ((name != "aten::mul.Tensor" && name != "aten::div.Tensor") ||
          factor.arguments[0].is_constant() ||
          !std::ranges::all_of(factor.arguments[1].values,
                               [&](ValueId other) { return is_known_before(other); }))
        return false;
      gradient = factor.arguments[0].values[0];
    }
    return false;
  }

  // Whether a value can be computed without the logits. Notes the nodes that must move up for it.
  bool is_known_before(ValueId value) {
    std::unordered_set<ValueId> seen;
    for (std::vector<ValueId> open{value}; !open.empty();) {
      const ValueId next = open.back();
      open.pop_back();
      const std::int32_t maker = next == no_value ? -1 : makers_[index(next)];
      if (maker < 0 || index(maker) < members_.front() || !seen.insert(next).second) continue;
      if (index(maker) == members_.front() || node(index(maker)).random) return false;
      if (index(maker) > loss_) moved_up_.insert(index(maker));
      for (const Argument& argument : node(index(maker)).arguments)
        append(open, argument.values);
    }
    return true;
  }

  ValueId add_value(Value value) {
    graph_.values.push_back(std::move(value));
    return static_cast<ValueId>(graph_.values.size() - 1);
  }
  void add_node(Node node) {
    node.module = graph_.nodes[loss_].module;
    made_.push_back(std::move(node));
  }

  // Tokens without a loss go last, as rows of zeros, which our products skip.
  void sort_tokens() {
    const Value hidden = graph_.at(hidden_), targets = graph_.at(targets_);
    if (!hidden.contiguous() || !targets.contiguous() || targets.dtype != at::kLong) return;
    sorted_.hidden = graph_.add_value(hidden.sizes, hidden.dtype);
    sorted_.targets = graph_.add_value(targets.sizes, at::kLong);
    sorted_.places = graph_.add_value(targets.sizes, at::kLong);
    if (hidden_gradient_ != no_value)
      sorted_.hidden_gradient = graph_.add_value(hidden.sizes, graph_.at(hidden_gradient_).dtype);
    Node sort;
    sort.kernel = std::make_shared<SortTokens>(hidden, node(loss_).arguments[4].constant.toInt());
    sort.arguments = {Argument::of(hidden_), Argument::of(targets_)};
    sort.results = {sorted_.hidden, sorted_.targets, sorted_.places};
    add_node(std::move(sort));
  }

  // Rows of a value that is there for all tokens.
  ValueId rows_of(ValueId value) {
    Value rows = graph_.at(value);
    rows.offset += begin_ * rows.strides[0];
    rows.sizes[0] = rows_;
    return add_value(std::move(rows));
  }
  ValueId cut(ValueId value) {
    const ValueId rows = rows_of(value);
    add_node(make_node("aten::slice", "Tensor",
                       {Argument::of(value), Argument::number(0), Argument::number(begin_),
                        Argument::number(begin_ + rows_), Argument::number(1)},
                       rows));
    return rows;
  }

  // What stands for an argument in this chunk.
  ValueId part_of(ValueId value) {
    if (value == no_value) return value;
    if (const auto found = parts_.find(value); found != parts_.end()) return found->second;
    const auto found = parts_.find(viewed(graph_, makers_, value));
    if (found == parts_.end()) return value;
    if (graph_.at(value).contiguous()) return found->second;
    Value turned = graph_.at(found->second);
    std::ranges::reverse(turned.sizes);
    std::ranges::reverse(turned.strides);
    const ValueId result = add_value(std::move(turned));
    add_node(make_node("aten::t", "", {Argument::of(found->second)}, result));
    return result;
  }

  ValueId result_of(ValueId value) {
    if (value == hidden_gradient_) {
      hidden_gradients_.push_back(rows_of(sorted_.hidden_gradient));
      return hidden_gradients_.back();
    }
    const Value like = graph_.at(value);
    return graph_.add_value(
        row_wise_.contains(value) ? std::vector<std::int64_t>{rows_, columns_} : like.sizes,
        like.dtype);
  }

  void add_chunk(std::int64_t begin, std::int64_t rows) {
    begin_ = begin;
    rows_ = rows;
    parts_[hidden_] = cut(sorted_.hidden);
    parts_[targets_] = cut(sorted_.targets);
    for (const std::size_t place : members_) {
      if (node(place).name() == "aten::nll_loss_backward") add_scale(node(place));
      Node part = node(place);
      part.phase = Phase::forward;
      for (Argument& argument : part.arguments)
        for (ValueId& value : argument.values)
          value = part_of(value);
      for (ValueId& result : part.results) {
        if (result != no_value) result = parts_[result] = result_of(result);
      }
      const ValueId made = part.results[0];
      made_.push_back(std::move(part));
      if (place == loss_) losses_.push_back(made);
      if (node(place).results[0] != weight_gradient_) continue;
      Node sum =
          make_node("aten::add_", "Tensor",
                    {Argument::of(gradient_), Argument::of(made), Argument::number(1)}, no_value);
      sum.adds_to = {gradient_};
      add_node(std::move(sum));
    }
  }

  // The gradient of the loss, which all chunks share.
  void add_scale(const Node& backward) {
    const ValueId gradient = viewed(graph_, makers_, backward.arguments[0].values[0]);
    if (parts_.contains(gradient)) return;
    ValueId last = losses_.front();
    for (const std::size_t place : scale_) {
      Node factor = node(place);
      factor.phase = Phase::forward;
      factor.arguments[0] = Argument::of(last);
      last = graph_.add_value({}, graph_.at(factor.results[0]).dtype);
      factor.results = {last};
      made_.push_back(std::move(factor));
    }
    parts_[gradient] = last;
  }

  // The chunks' losses are added, and the gradients of their hidden states lie beside each other.
  void join() {
    ValueId total = losses_.front();
    const ValueId loss = node(loss_).results[0];
    for (std::size_t i = 1; i < losses_.size(); ++i) {
      const ValueId sum =
          i + 1 == losses_.size() ? loss : graph_.add_value({}, graph_.at(loss).dtype);
      add_node(make_node("aten::add", "Tensor",
                         {Argument::of(total), Argument::of(losses_[i]), Argument::number(1)},
                         sum));
      total = sum;
    }
    if (hidden_gradient_ == no_value) return;
    Argument rows{.values = hidden_gradients_, .list = true, .constant = {}};
    const ValueId joined = sorted_.hidden_gradient;
    add_node(make_node("aten::cat", "", {std::move(rows), Argument::number(0)}, joined));
    if (sorted_.places == no_value) return;
    add_node(make_node("aten::index_select", "",
                       {Argument::of(joined), Argument::number(0), Argument::of(sorted_.places)},
                       hidden_gradient_));
  }

  // All chunks stand where the loss was.
  void put() {
    std::vector<Node> nodes;
    for (std::size_t place = 0; place < graph_.nodes.size(); ++place) {
      if (place == loss_) {
        for (const std::size_t early : moved_up_)
          nodes.push_back(std::move(graph_.nodes[early]));
        std::ranges::move(made_, std::back_inserter(nodes));
      }
      if (!std::ranges::binary_search(members_, place) && !moved_up_.contains(place))
        nodes.push_back(std::move(graph_.nodes[place]));
    }
    graph_.nodes = std::move(nodes);
    remove_unread(graph_);
  }

  Graph& graph_;
  std::vector<std::int32_t> makers_;
  std::size_t loss_;
  std::vector<std::size_t> members_;      // places, ascending
  std::vector<std::size_t> scale_;        // places of what makes the loss's gradient, in order
  std::set<std::size_t> moved_up_;        // places of what its factors need
  std::unordered_set<ValueId> row_wise_;  // logits, and what is made of them
  ValueId hidden_ = no_value, targets_ = no_value;
  // What the work results in besides the loss; none in a graph without backward pass.
  ValueId hidden_gradient_ = no_value, weight_gradient_ = no_value;
  ValueId gradient_ = no_value;  // that the latter is added to
  std::int64_t columns_ = 0;     // of the logits
  struct {
    ValueId hidden = no_value, targets = no_value, hidden_gradient = no_value;
    ValueId places = no_value;  // of each token; none if they keep their order
  } sorted_;

  std::int64_t begin_ = 0, rows_ = 0;           // of the running chunk
  std::unordered_map<ValueId, ValueId> parts_;  // of the running chunk by the whole
  std::vector<ValueId> losses_, hidden_gradients_;
  std::vector<Node> made_;
};

bool chunk_first_loss(Graph& graph, bool sorts) {
  if (graph.target == Target::cpu && loops() == nullptr) return false;
  for (std::size_t place = 0; place < graph.nodes.size(); ++place) {
    // A pass has one loss. Of others, as of a discriminator, the first is in chunks.
    if (graph.nodes[place].name() == "aten::nll_loss_forward" && Head(graph, place).chunk(sorts))
      return true;
  }
  return false;
}

}  // namespace

bool chunk_loss(Graph& graph) {
  return chunk_first_loss(graph, graph.target == Target::cpu);
}

bool chunk_loss_in_order(Graph& graph) {
  return chunk_first_loss(graph, false);
}

}  // namespace teson::graph

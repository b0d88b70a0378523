#include "teson/graph/parallel/partition.h"

#include <algorithm>
#include <exception>
#include <numeric>
#include <optional>
#include <set>
#include <stdexcept>
#include <vector>

#include <ATen/core/Reduction.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/nll_loss_backward.h>
#include <ATen/ops/nll_loss_forward.h>
#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/graph/first_line.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/recorder.h"
#include "teson/graph/parallel/distributed_values.h"
#include "teson/graph/parallel/signature.h"
#include "teson/graph/parallel/vocabulary.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// The label of a Signature along which a node is split.
struct SplitLabel {
  std::int64_t label = 0, outer = 1;

  std::optional<Placement> in(const Signature::Labels& labels) const {
    const auto found = std::ranges::find(labels, label);
    if (found == labels.end()) return std::nullopt;
    return Placement::split(found - labels.begin(), outer);
  }
};

std::int64_t heads_of(const Graph& graph, const Node& attention) {
  const bool is_backward = attention.results.size() == 3;
  return graph.at(attention.arguments[is_backward ? 2 : 1].values[0]).sizes[1];
}

// Replays the nodes of a graph on one rank's parts of their operands.
class Partitioner {
 public:
  Partitioner(const Graph& graph, const Submesh& submesh, DistributedValues& values)
      : graph_(graph), submesh_(submesh), values_(values) {}

  void replay(const Node& node) {
    const std::vector<ValueId> operands = operands_of(node);
    const std::string name = node.name();
    if (!node.adds_to.empty()) return add_to_gradient(node);
    if (name.ends_with("_like") || name.starts_with("aten::new_")) return make_like(node, operands);
    if (name.starts_with("aten::as_strided")) return replay_strided(node, operands);
    if (is_reshape(node)) return reshape(node.results[0], operands[0]);
    if (name == "aten::addmm" && replay_linear(node, operands)) return;
    if (replay_vocabulary(node, operands) || stays_partial(node, operands)) return;
    const std::optional<Signature> signature = signature_of(graph_, node);
    const auto label = signature ? choose(node, operands, *signature) : std::nullopt;
    if (!label) return replay_whole(node, operands);
    replay_split(node, operands, *signature, *label);
  }

  bool has_split_sequence() const { return has_split_sequence_; }

 private:
  const std::vector<std::int64_t>& sizes(ValueId value) const { return graph_.at(value).sizes; }
  std::vector<std::int64_t> local_sizes(ValueId value, Placement placement) const {
    std::vector<std::int64_t> local = sizes(value);
    if (placement.is_split())
      local[static_cast<std::size_t>(placement.dimension)] /= submesh_.parts;
    return local;
  }
  void set_results(const Node& node, const std::vector<at::Tensor>& tensors, Placement placement) {
    for (std::size_t i = 0; i < node.results.size(); ++i)
      values_.set(node.results[i], tensors[i], placement);
  }

  void add_to_gradient(const Node& node) {
    const ValueId gradient = node.adds_to[0];
    const at::Tensor term = values_.as(node.arguments[1].values[0], values_.home(gradient));
    call_with(node, {values_.at_home(gradient), term});
  }

  // These read only metadata.
  void make_like(const Node& node, const std::vector<ValueId>& operands) {
    const Placement home = values_.home(operands[0]);
    const bool is_split = home.is_split() && node.name().ends_with("_like");
    set_results(node, call_with(node, {values_.at_home(operands[0])}),
                is_split ? home : Placement());
  }

  // These address memory directly, so the first operand must keep its strides.
  void replay_strided(const Node& node, const std::vector<ValueId>& operands) {
    const Value &was = graph_.at(operands[0]), &result = graph_.at(node.results[0]);
    std::vector<at::Tensor> tensors = replicated(operands);
    at::Tensor& first = tensors[0];
    if (first.strides() != at::IntArrayRef(was.strides))
      first = at::empty_strided(was.sizes, was.strides, first.options()).copy_(first);
    const std::int64_t shift = first.storage_offset() - was.offset;
    if (node.name() == "aten::as_strided")
      return set_results(
          node, {first.as_strided(result.sizes, result.strides, result.offset + shift)}, {});
    if (shift != 0) throw std::runtime_error("it writes into a view of a tensor that is split");
    set_results(node, call_with(node, tensors), {});
  }

  void reshape(ValueId result, ValueId operand) {
    if (result == no_value) return;
    Placement from = values_.home(operand), to = from;
    if (from.is_split()) {
      to = submesh_.after_reshape(from, sizes(operand), sizes(result)).value_or(Placement());
      if (to.is_replicated()) from = to;
    }
    values_.set(result, values_.as(operand, from).reshape(local_sizes(result, to)), to);
  }

  // The bias of a row-parallel layer is added once, after the sum.
  bool replay_linear(const Node& node, const std::vector<ValueId>& operands) {
    if (node.arguments[3].constant.toScalar().toDouble() != 1 ||
        node.arguments[4].constant.toScalar().toDouble() != 1)
      return false;
    const ValueId bias = operands[0], result = node.results[0];
    Node part{.op = find_operator("aten::mm"),
              .arguments = {node.arguments[1], node.arguments[2]},
              .results = {result}};
    replay(part);
    part.op = find_operator("aten::add", "Tensor");
    part.arguments = {Argument::of(result), Argument::of(bias), Argument::number(1)};
    replay(part);
    return true;
  }

  bool replay_vocabulary(const Node& node, const std::vector<ValueId>& operands) {
    const std::string name = node.name();
    const auto number = [&](std::size_t i) { return node.arguments[i].constant.toInt(); };
    const auto whole = [&](std::size_t i) { return values_.as(operands[i], {}); };
    const Placement rows = Placement::split(0), columns = Placement::split(1);
    if (name == "aten::embedding" && values_.home(operands[0]) == rows) {
      const at::Tensor table = values_.at_home(operands[0]);
      split_tables_.insert(sizes(operands[0]));
      set_results(node, {VocabularyPart(submesh_, table.size(0)).embedding(table, whole(1))},
                  Placement::partial());
      return true;
    }
    if (name == "aten::embedding_dense_backward" && !node.arguments[4].constant.toBool() &&
        split_tables_.contains(sizes(node.results[0]))) {
      const VocabularyPart part(submesh_, number(2) / submesh_.parts);
      const at::Tensor gradient = whole(0);
      set_results(node, {part.embedding_backward(gradient, whole(1), number(3))}, rows);
      return true;
    }
    const bool is_loss = name == "aten::nll_loss_forward" || name == "aten::nll_loss_backward";
    if (!is_loss && !name.starts_with("aten::_log_softmax")) return false;
    const std::size_t at = contains(name, "backward") ? 1 : 0;
    if (values_.home(operands[at]) != columns || sizes(operands[at]).size() != 2 ||
        graph_.at(operands[at]).dtype == at::kBFloat16 ||
        (is_loss ? !signature_of(graph_, node) : number(at + 1) % 2 == 0))
      return false;
    const at::Tensor logits = values_.at_home(operands[at]);
    const VocabularyPart part(submesh_, logits.size(1));
    if (!is_loss) {
      set_results(node,
                  {at == 0 ? part.log_softmax(logits)
                           : part.log_softmax_backward(values_.as(operands[0], columns), logits)},
                  columns);
      return true;
    }
    const at::Tensor targets = part.targets(whole(at + 1), number(at + 4));
    constexpr std::int64_t sum = at::Reduction::Sum, ignored = VocabularyPart::ignored_target;
    if (at == 0) {
      const auto [loss, count] = at::nll_loss_forward(logits, targets, {}, sum, ignored);
      set_results(node, {loss, count}, Placement::partial());
    } else {
      const at::Tensor count = values_.at_home(operands[3]);
      set_results(node, {at::nll_loss_backward(whole(0), logits, targets, {}, sum, ignored, count)},
                  columns);
    }
    return true;
  }

  // A linear operator puts off the reduction, so that several terms share one.
  bool stays_partial(const Node& node, const std::vector<ValueId>& operands) {
    if (operands.empty() || !values_.home(operands[0]).is_partial()) return false;
    const std::string name = node.name();
    const auto is_partial = [&](ValueId value) { return values_.home(value).is_partial(); };
    const bool scales =
        (name.starts_with("aten::mul.") || name == "aten::div.Tensor" ||
         name == "aten::div.Scalar") &&
        !node.arguments[0].is_constant() &&
        (operands.size() == 1 || (sizes(operands[1]).empty() && !is_partial(operands[1])));
    const bool adds =
        (name == "aten::cat" || (name == "aten::add.Tensor" && operands.size() == 2)) &&
        std::ranges::all_of(operands, is_partial);
    // Activations are reduced before they are widened.
    const bool copies = submesh_.axis == Axis::context &&
                        (name == "aten::clone" || name == "aten::_to_copy") &&
                        c10::isFloatingType(graph_.at(node.results[0]).dtype);
    if (!scales && !adds && !copies && !is_permutation(node)) return false;
    std::vector<at::Tensor> tensors(operands.size());
    std::ranges::transform(operands, tensors.begin(),
                           [&](ValueId value) { return values_.at_home(value); });
    set_results(node, call_with(node, tensors), Placement::partial());
    return true;
  }

  std::optional<SplitLabel> choose(const Node& node, const std::vector<ValueId>& operands,
                                   const Signature& signature) {
    if (is_attention(node)) {
      const std::int64_t heads = heads_of(graph_, node);
      if (heads % submesh_.parts != 0)
        throw std::runtime_error(fmt::format("it has {} key/value heads", heads));
      // Context-parallel heads are interleaved, which leaves contiguous ones to tensor parallelism.
      return SplitLabel{1, submesh_.axis == Axis::context ? heads / submesh_.parts : 1};
    }
    if (submesh_.axis == Axis::context && node.name() == "aten::embedding") {
      const std::vector<std::int64_t>& tokens = sizes(operands[1]);
      if (tokens.size() > 1 && submesh_.can_split(tokens.back(), 1)) {
        has_split_sequence_ = true;
        return SplitLabel{std::ssize(tokens) - 1};
      }
    }
    if (const auto label = inherited_label(operands, signature)) return label;
    for (const ValueId operand : operands) {
      if (submesh_.axis != Axis::tensor || !values_.home(operand).is_partial()) continue;
      const std::vector<std::int64_t>& all = sizes(operand);
      const auto rows =
          std::ranges::find_if(all, [&](auto size) { return submesh_.can_split(size, 1); });
      if (all.end() - rows > 1) values_.move_home(operand, Placement::split(rows - all.begin()));
    }
    return inherited_label(operands, signature);
  }

  // Weights stay where they are. Otherwise a split that needs no sum is the better one.
  std::optional<SplitLabel> inherited_label(const std::vector<ValueId>& operands,
                                            const Signature& signature) {
    std::optional<SplitLabel> best;
    int best_score = -1;
    for (std::size_t i = 0; i < operands.size(); ++i) {
      const Placement home = values_.home(operands[i]);
      if (!home.is_split()) continue;
      const SplitLabel label{signature.operands[i][static_cast<std::size_t>(home.dimension)],
                             home.outer};
      if (label.label == Signature::whole) continue;
      const int score = (graph_.storage_of(operands[i]).place == Place::parameter ? 2 : 0) +
                        (label.in(signature.results[0]) ? 1 : 0);
      if (score <= best_score) continue;
      best = label;
      best_score = score;
    }
    return best;
  }

  void replay_split(const Node& node, const std::vector<ValueId>& operands,
                    const Signature& signature, SplitLabel label) {
    std::vector<at::Tensor> tensors;
    for (std::size_t i = 0; i < operands.size(); ++i) {
      // The backward pass of a sum of losses does not read their count.
      const bool is_unread = i == 3 && node.name() == "aten::nll_loss_backward";
      tensors.push_back(
          is_unread
              ? values_.at_home(operands[i])
              : values_.as(operands[i], label.in(signature.operands[i]).value_or(Placement())));
    }
    const auto placement_of = [&](std::size_t result) {
      return label.in(signature.results[result]).value_or(Placement::partial());
    };
    std::vector<std::int64_t> result_sizes;
    if (node.results[0] != no_value) result_sizes = local_sizes(node.results[0], placement_of(0));
    const std::vector<at::Tensor> results = call_with(node, tensors, &result_sizes);
    for (std::size_t i = 0; i < node.results.size(); ++i)
      values_.set(node.results[i], results[i], placement_of(i));
    if (!is_attention(node) || submesh_.axis != Axis::context) return;
    const bool is_backward = node.results.size() == 3;
    const Placement sequence = values_.home(operands[is_backward ? 1 : 0]);
    for (std::size_t i = 0; i < (is_backward ? 3U : 1U); ++i)
      if (node.results[i] != no_value) values_.move_home(node.results[i], sequence);
  }

  std::vector<at::Tensor> replicated(const std::vector<ValueId>& operands) {
    std::vector<at::Tensor> tensors;
    tensors.reserve(operands.size());
    for (const ValueId operand : operands)
      tensors.push_back(values_.as(operand, {}));
    return tensors;
  }
  void replay_whole(const Node& node, const std::vector<ValueId>& operands) {
    set_results(node, call_with(node, replicated(operands)), {});
  }

  const Graph& graph_;
  Submesh submesh_;
  DistributedValues& values_;
  std::set<std::vector<std::int64_t>> split_tables_;  // by their sizes
  bool has_split_sequence_ = false;
};

}  // namespace

Result<Graph> partition(const Graph& graph, const Submesh& submesh,
                        const std::map<std::string, ParameterSplit>& parameters) {
  Graph local{.target = graph.target};
  Recorder recorder(local);
  DistributedValues values(graph, submesh, parameters, recorder);
  Partitioner partitioner(graph, submesh, values);
  const Output& loss = graph.outputs.front();
  const at::NoGradGuard no_gradients;
  const DispatchHook hook(recorder);
  for (const Node& node : graph.nodes) {
    const std::size_t first = local.nodes.size();
    recorder.phase = node.phase;
    try {
      partitioner.replay(node);
      if (contains(node.results, loss.value))
        local.outputs.push_back({loss.name, recorder.value_of(values.as(loss.value, {}))});
    } catch (const std::exception& error) {
      return fail(ErrorKind::invalid, "{} of {} cannot be split among {} ranks: {}", node.name(),
                  node.module.empty() ? "the model" : node.module, submesh.parts,
                  first_line(error));
    }
    for (Node& made : std::span(local.nodes).subspan(first)) {
      made.module = node.module;
      made.source = node.source;
    }
  }
  if (submesh.axis == Axis::context && !partitioner.has_split_sequence()) {
    return fail(ErrorKind::invalid,
                "the model embeds no token sequences whose length "
                "{} divides; change the length, or the degree",
                submesh.parts);
  }
  remove_unread(local);
  sort_nodes(local);
  return local;
}

std::int64_t key_value_heads(const Graph& graph) {
  std::int64_t heads = 0;
  for (const Node& node : graph.nodes)
    if (node.op && is_attention(node)) heads = std::gcd(heads, heads_of(graph, node));
  return heads;
}

}  // namespace teson::graph

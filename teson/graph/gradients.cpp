#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include "teson/graph/gpu/add_product.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/loops.h"
#include "teson/graph/parallel_for.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// (gradient of the rows that an embedding gave, their tokens): adds each row to its token's.
template <typename Number>
class EmbeddingGradient final : public Kernel {
 public:
  EmbeddingGradient(Value tokens, std::int64_t width, std::int64_t padding)
      : tokens_(std::move(tokens)), width_(width), padding_(padding) {}
  std::string name() const override { return "embedding_gradient"; }

  void run(std::span<const void* const> arguments, std::span<void* const> results) override {
    const auto* const rows = static_cast<const Number*>(arguments[0]);
    const auto* const tokens = static_cast<const std::int64_t*>(arguments[1]);
    auto* const gradient = static_cast<float*>(results[0]);
    const std::int64_t count = tokens_.elements();
    // Each thread has columns of its own, so rows are added in their order.
    const std::int64_t grain = std::max<std::int64_t>(64, 32768 / std::max<std::int64_t>(count, 1));
    parallel_for(width_, grain, [&](std::int64_t begin, std::int64_t end) {
      for (std::int64_t row = 0; row < count; ++row) {
        const std::int64_t token = tokens[offset_of(row)];
        if (token == padding_) continue;
        for (std::int64_t column = begin; column < end; ++column)
          gradient[token * width_ + column] += static_cast<float>(rows[row * width_ + column]);
      }
    });
  }

 private:
  std::int64_t offset_of(std::int64_t row) const {
    std::int64_t offset = 0;
    for (std::size_t i = tokens_.sizes.size(); i-- > 0; row /= tokens_.sizes[i])
      offset += row % tokens_.sizes[i] * tokens_.strides[i];
    return offset;
  }

  Value tokens_;
  std::int64_t width_, padding_;
};

// Whether a node is a sum of tensors of the same sizes, or adds such to a gradient.
bool is_plain_sum(const Graph& graph, const Node* node, const char* name) {
  return node != nullptr && node->name() == name && !node->arguments[0].is_constant() &&
         !node->arguments[1].is_constant() &&
         node->arguments[2].constant.toScalar().toDouble() == 1 &&
         graph.at(node->arguments[0].values[0]).sizes ==
             graph.at(node->arguments[1].values[0]).sizes;
}

// By value: the only node that reads it; null if there are others, or none.
std::vector<Node*> only_readers(Graph& graph) {
  std::vector<Node*> readers(graph.values.size());
  std::vector<int> reads(graph.values.size());
  for (Node& node : graph.nodes) {
    for (const ValueId value : operands_of(node))
      readers[index(value)] = ++reads[index(value)] == 1 ? &node : nullptr;
  }
  return readers;
}

ValueId take_from_sum(Graph& graph, std::vector<Node*>& readers, ValueId value) {
  Node* const reader = readers[index(value)];
  // Of a weight that is used twice: gradient += (other + value).
  if (is_plain_sum(graph, reader, "aten::add.Tensor")) {
    Node* const last = readers[index(reader->results[0])];
    if (!is_plain_sum(graph, last, "aten::add_.Tensor") || last->adds_to.empty()) return no_value;
    last->arguments[1] = reader->arguments[reader->arguments[0].values[0] == value ? 1 : 0];
    if (Node*& of_other = readers[index(last->arguments[1].values[0])]; of_other == reader)
      of_other = last;
    *reader = {};
    return last->adds_to[0];
  }
  if (!is_plain_sum(graph, reader, "aten::add_.Tensor") || reader->adds_to.empty()) return no_value;
  const ValueId gradient = reader->adds_to[0];
  *reader = {};
  return gradient;
}

bool add_rows(Graph& graph, std::vector<Node*>& readers, Node& node) {
  const Value &made = graph.at(node.results[0]), &rows = graph.at(node.arguments[0].values[0]);
  const bool is_narrow = rows.dtype == at::kBFloat16;
  if ((rows.dtype != at::kFloat && !is_narrow) || node.arguments[4].constant.toBool() ||
      !rows.contiguous() || graph.at(node.arguments[1].values[0]).dtype != at::kLong)
    return false;
  const ValueId gradient = take_from_sum(graph, readers, node.results[0]);
  if (gradient == no_value) return false;
  const Value& tokens = graph.at(node.arguments[1].values[0]);
  const std::int64_t padding = node.arguments[3].constant.toInt();
  if (is_narrow) {
    node.kernel = std::make_shared<EmbeddingGradient<at::BFloat16>>(tokens, made.sizes[1], padding);
  } else {
    node.kernel = std::make_shared<EmbeddingGradient<float>>(tokens, made.sizes[1], padding);
  }
  node.op.reset();
  node.arguments.resize(2);
  node.results.clear();
  node.adds_to = {gradient};
  return true;
}

bool add_product(Graph& graph, std::vector<Node*>& readers, Node& node) {
  const at::ScalarType dtype = graph.at(node.results[0]).dtype;
  const bool is_mixed = graph.target == Target::gpu && dtype == at::kBFloat16;
  if (dtype != at::kFloat && !is_mixed) return false;
  const ValueId gradient = take_from_sum(graph, readers, node.results[0]);
  if (gradient == no_value) return false;
  node.op = find_operator("aten::addmm_");
  node.arguments = {Argument::of(gradient), node.arguments[0], node.arguments[1],
                    Argument::number(1), Argument::number(1)};
  if (is_mixed) {
    node.op = gpu::add_product_operator();
    node.arguments.resize(3);
  }
  node.results.clear();
  node.adds_to = {gradient};
  return true;
}

}  // namespace

ValueId take_from_sum(Graph& graph, ValueId value) {
  std::vector<Node*> readers = only_readers(graph);
  return take_from_sum(graph, readers, value);
}

bool gradients(Graph& graph) {
  const bool on_cpu = graph.target == Target::cpu;
  if (on_cpu && loops() == nullptr) return false;
  std::vector<Node*> readers = only_readers(graph);
  bool changed = false;
  for (Node& node : graph.nodes) {
    if (on_cpu && node.name() == "aten::embedding_dense_backward")
      changed |= add_rows(graph, readers, node);
    if (node.name() == "aten::mm") changed |= add_product(graph, readers, node);
  }
  return changed;
}

}  // namespace teson::graph

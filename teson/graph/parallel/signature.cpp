#include "teson/graph/parallel/signature.h"

#include <algorithm>
#include <initializer_list>
#include <numeric>
#include <string_view>
#include <utility>

#include <ATen/core/Reduction.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"

namespace teson::graph {
namespace {

using Labels = Signature::Labels;
constexpr std::int64_t whole = Signature::whole;

bool is_called(const Node& node, std::initializer_list<std::string_view> names) {
  return contains(names, node.op->operator_name().name);
}

class SignatureRules {
 public:
  SignatureRules(const Graph& graph, const Node& node)
      : graph_(graph), node_(node), operands_(operands_of(node)) {}

  std::optional<Signature> find() const {
    if (operands_.empty()) return std::nullopt;
    if (node_.op->hasTag(at::Tag::pointwise) ||
        is({"aten::_to_copy", "aten::clone", "aten::copy", "aten::expand", "aten::gelu",
            "aten::gelu_backward", "aten::masked_fill", "aten::where"}))
      return broadcast();
    if (is({"aten::mm"})) return Signature{{{0, 2}, {2, 1}}, {{0, 1}}};
    if (is({"aten::bmm"})) return Signature{{{3, 0, 2}, {3, 2, 1}}, {{3, 0, 1}}};
    if (is_permutation(node_)) return permutation();
    if (is_attention(node_)) return attention();
    if (is({"aten::_softmax", "aten::_softmax_backward_data", "aten::_log_softmax",
            "aten::_log_softmax_backward_data", "aten::cat", "aten::cumsum", "aten::slice",
            "aten::slice_backward", "aten::split", "aten::split_with_sizes"}))
      return except("dim");
    if (is({"aten::roll", "aten::flip"})) return except("dims");
    if (is({"aten::sum", "aten::mean", "aten::linalg_vector_norm", "aten::amax", "aten::select"}))
      return reduction();
    if (is({"aten::native_layer_norm", "aten::native_layer_norm_backward"})) return layer_norm();
    if (is({"aten::embedding", "aten::embedding_dense_backward"})) return embedding();
    if (is({"aten::nll_loss_forward", "aten::nll_loss_backward"})) return loss();
    if (!is({"mesh::all_gather", "mesh::all_to_all"})) return std::nullopt;
    const Labels part = counting(graph_.at(node_.results[0]).sizes.size() - 1);
    Labels stack{whole};
    append(stack, part);
    return Signature{{is({"mesh::all_gather"}) ? part : stack}, {stack}};
  }

 private:
  bool is(std::initializer_list<std::string_view> names) const { return is_called(node_, names); }
  const std::vector<std::int64_t>& sizes(std::size_t operand) const {
    return graph_.at(operands_[operand]).sizes;
  }
  std::size_t rank(std::size_t operand) const { return sizes(operand).size(); }
  static Labels counting(std::size_t count) {
    Labels labels(count);
    std::iota(labels.begin(), labels.end(), 0);
    return labels;
  }

  // An operator that is given none works on all.
  std::vector<std::size_t> dimensions(const char* name, std::size_t count) const {
    const Argument* const given = node_.find_argument(name);
    Labels listed;
    if (given != nullptr && !given->is_none())
      listed =
          given->constant.isInt() ? Labels{given->constant.toInt()} : given->constant.toIntVector();
    if (listed.empty() || count == 0) listed = counting(count);
    std::vector<std::size_t> found;
    for (const std::int64_t dimension : listed)
      found.push_back(static_cast<std::size_t>(dimension) + (dimension < 0 ? count : 0));
    return found;
  }

  std::optional<Signature> broadcast() const {
    if (node_.results.front() == no_value) return std::nullopt;
    const std::vector<std::int64_t>& result = graph_.at(node_.results.front()).sizes;
    Signature signature{.results = std::vector(node_.results.size(), counting(result.size()))};
    for (std::size_t operand = 0; operand < operands_.size(); ++operand) {
      if (rank(operand) > result.size()) return std::nullopt;
      Labels& labels = signature.operands.emplace_back();
      std::size_t label = result.size() - rank(operand);
      for (const std::int64_t size : sizes(operand)) {
        labels.push_back(size == result[label] ? static_cast<std::int64_t>(label) : whole);
        ++label;
      }
    }
    return signature;
  }

  // All dimensions but those of an argument.
  std::optional<Signature> except(const char* name) const {
    // `cat` skips empty vectors, whatever the rank of the others.
    for (std::size_t operand = 0; operand < operands_.size(); ++operand)
      if (rank(operand) != rank(0)) return std::nullopt;
    Labels labels = counting(rank(0));
    for (const std::size_t dimension : dimensions(name, rank(0))) {
      if (dimension >= labels.size()) return std::nullopt;
      labels[dimension] = whole;
    }
    return Signature{std::vector(operands_.size(), labels),
                     std::vector(node_.results.size(), labels)};
  }

  Signature permutation() const {
    Labels result = counting(rank(0));
    if (is({"aten::t"})) {
      std::ranges::reverse(result);
    } else if (is({"aten::permute"})) {
      std::ranges::copy(dimensions("dims", rank(0)), result.begin());
    } else if (!result.empty()) {
      std::swap(result[dimensions("dim0", rank(0))[0]], result[dimensions("dim1", rank(0))[0]]);
    }
    return {{counting(rank(0))}, {result}};
  }

  Signature reduction() const {
    const Argument* const keepdim = node_.find_argument("keepdim");
    const bool keeps = keepdim != nullptr && keepdim->constant.toBool();
    const std::vector<std::size_t> reduced = dimensions("dim", rank(0));
    Labels labels = counting(rank(0)), result;
    for (std::size_t i = 0; i < labels.size(); ++i) {
      const bool is_reduced = contains(reduced, i);
      if (!is_reduced || keeps) result.push_back(is_reduced ? whole : labels[i]);
      if (is_reduced && !is({"aten::sum"})) labels[i] = whole;
    }
    return {{labels}, {result}};
  }

  // Weight, bias and their gradients have only the normalized dimensions.
  std::optional<Signature> layer_norm() const {
    const std::size_t normalized = node_.argument("normalized_shape").constant.toIntVector().size();
    if (normalized >= rank(0)) return std::nullopt;
    Labels rows = counting(rank(0) - normalized);
    rows.resize(rank(0), whole);
    const Labels columns(normalized, whole);
    const bool is_forward = is({"aten::native_layer_norm"});
    Signature signature{
        .results = {rows, is_forward ? rows : columns, is_forward ? rows : columns}};
    for (std::size_t operand = 0; operand < operands_.size(); ++operand)
      signature.operands.push_back(rank(operand) == rows.size() ? rows : columns);
    return signature;
  }

  std::optional<Signature> embedding() const {
    if (node_.argument("scale_grad_by_freq").constant.toBool()) return std::nullopt;
    const Labels tokens = counting(rank(1)), vectors = counting(rank(1) + 1);
    const Labels table{whole, vectors.back()};
    return is({"aten::embedding"}) ? Signature{{table, tokens}, {vectors}}
                                   : Signature{{vectors, tokens}, {table}};
  }

  std::optional<Signature> loss() const {
    if (!node_.argument("weight").is_none() ||
        node_.argument("reduction").constant.toInt() != at::Reduction::Sum ||
        graph_.at(node_.argument("self").values[0]).sizes.size() != 2)
      return std::nullopt;
    return is({"aten::nll_loss_forward"}) ? Signature{{{0, whole}, {0}}, {{}, {}}}
                                          : Signature{{{}, {0, whole}, {0}, {}}, {{0, whole}}};
  }

  Signature attention() const {
    const Labels heads{whole, 1, whole, whole}, sums{whole, 1, whole};
    const Argument* const mask = node_.find_argument("attn_mask");
    Signature signature;
    for (std::size_t operand = 0; operand < operands_.size(); ++operand) {
      const bool is_mask = mask != nullptr && mask->values == std::vector{operands_[operand]};
      const bool has_heads =
          is_mask ? rank(operand) == 4 && sizes(operand)[1] > 1 : rank(operand) > 2;
      signature.operands.push_back(!has_heads           ? Labels(rank(operand), whole)
                                   : rank(operand) == 4 ? heads
                                                        : sums);
    }
    signature.results =
        node_.results.size() == 2 ? std::vector{heads, sums} : std::vector{heads, heads, heads};
    return signature;
  }

  const Graph& graph_;
  const Node& node_;
  std::vector<ValueId> operands_;
};

}  // namespace

std::optional<Signature> signature_of(const Graph& graph, const Node& node) {
  return SignatureRules(graph, node).find();
}

bool is_reshape(const Node& node) {
  return node.name() == "aten::view" ||
         is_called(node, {"aten::_unsafe_view", "aten::_reshape_alias", "aten::squeeze",
                          "aten::unsqueeze"});
}

bool is_permutation(const Node& node) {
  return is_called(node, {"aten::t", "aten::transpose", "aten::permute"});
}

bool is_attention(const Node& node) {
  return is_called(node, {"aten::_scaled_dot_product_flash_attention_for_cpu",
                          "aten::_scaled_dot_product_flash_attention_for_cpu_backward",
                          "teson::document_attention", "teson::document_attention_backward",
                          "teson::flash_attention", "teson::flash_attention_backward"});
}

}  // namespace teson::graph

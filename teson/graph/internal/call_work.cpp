#include "teson/graph/internal/call_work.h"

#include <algorithm>
#include <optional>
#include <set>
#include <string_view>
#include <vector>

#include "teson/base/contains.h"
#include "teson/cuda/cudnn_attention.h"
#include "teson/graph/gpu/gpu_region.h"
#include "teson/graph/gpu/gradient_operators.h"
#include "teson/graph/internal/call_plan.h"
#include "teson/graph/internal/round_up.h"
#include "teson/graph/parallel/mesh_operators.h"

namespace teson::graph {
namespace {

std::string_view operator_of(const Node& node) {
  return node.op ? std::string_view(node.op->operator_name().name) : "";
}

double elements_in(const Graph& graph, ValueId value) {
  return static_cast<double>(graph.at(value).elements());
}

// A broadcast element is read once.
std::int64_t bytes_touched(const Graph& graph, ValueId id) {
  if (id == no_value) return 0;
  const Value& value = graph.at(id);
  auto bytes = element_bytes(value.dtype);
  for (std::size_t axis = 0; axis < value.sizes.size(); ++axis)
    bytes *= value.strides[axis] == 0 ? 1 : value.sizes[axis];
  return bytes;
}

std::int64_t pointwise_bytes(const Graph& graph, const Node& node) {
  const std::string_view name = operator_of(node);
  std::int64_t written = 0;
  for (const ValueId result : node.results)
    written += bytes_touched(graph, result);
  if (name.ends_with("_like") || name.starts_with("aten::new_")) return written;
  if (name == "aten::embedding" || name == "aten::gather" || name == "aten::index_select")
    return 2 * written;
  const std::vector<ValueId> operands = operands_of(node);
  std::set<ValueId> read(operands.begin(), operands.end());
  if (const auto copied = node.op ? copied_argument(node) : std::nullopt)
    read = {node.arguments[*copied].values.front()};
  read.insert(node.adds_to.begin(), node.adds_to.end());
  std::int64_t bytes = written;
  for (const ValueId value : read)
    bytes += bytes_touched(graph, value);
  for (const ValueId gradient : node.adds_to)
    bytes += bytes_touched(graph, gradient);
  return bytes;
}

// The forward pass has two matmuls over the causal pairs, and the backward pass five.
double attention_flops(const Graph& graph, const Node& node, bool is_backward) {
  const ValueId queries = node.argument("queries").values.front();
  const auto length = static_cast<double>(graph.at(queries).sizes[2]);
  const auto limit = static_cast<double>(node.argument("window").constant.toInt());
  const double window = limit > 0 ? std::min(limit, length) : length;
  return (is_backward ? 10 : 4) * elements_in(graph, queries) * window * (1 - window / length / 2);
}

double matmul_flops(const Graph& graph, const Node& node) {
  const std::string_view name = operator_of(node);
  const std::vector<ValueId> operands = operands_of(node);
  if (name == "aten::convolution" || name == "aten::convolution_backward") {
    const bool is_backward = name.ends_with("_backward");
    const ValueId weight = node.argument("weight").values.front();
    const ValueId output = is_backward ? operands.front() : node.results.front();
    return (is_backward ? 4 : 2) * elements_in(graph, output) * elements_in(graph, weight) /
           static_cast<double>(graph.at(weight).sizes.front());
  }
  const bool is_known = name.starts_with("aten::") || name.starts_with("teson::");
  if (!is_known || !(name.ends_with("mm") || name.ends_with("mm_"))) return 0;
  // What is added to the product comes before its two factors.
  const std::size_t left = contains(name, "add") ? 1 : 0;
  return 2 * elements_in(graph, operands[left]) *
         static_cast<double>(graph.at(operands[left + 1]).sizes.back());
}

// See gpu/gradient_operators.h.
std::int64_t gradient_workspace(const Graph& graph, const Node& node) {
  const bool adds_rows = node.op == gpu::add_rows_operator();
  if (!adds_rows && node.op != gpu::write_product_operator()) return 0;
  const Value& gradient = graph.at(node.adds_to.front());
  const at::ScalarType dtype = graph.at(operands_of(node).front()).dtype;
  const auto bytes = gradient.elements() * element_bytes(dtype);
  if (adds_rows) return bytes / gpu::table_slices;
  return gradient.dtype == dtype ? 0 : bytes;
}

// The shape of an attention that a Hopper GPU leaves to cuDNN.
std::optional<cuda::AttentionShape> shape_for_cudnn(const Graph& graph, const Node& node) {
  const Value& queries = graph.at(node.argument("queries").values.front());
  const cuda::AttentionShape shape{queries.sizes[0], queries.sizes[1],
                                   graph.at(node.argument("keys").values.front()).sizes[1],
                                   queries.sizes[2], queries.sizes[3]};
  const std::int64_t window = node.argument("window").constant.toInt();
  const bool is_causal_only =
      node.argument("host_positions").is_none() && (window == 0 || window >= shape.length);
  if (queries.dtype != at::kBFloat16 || !is_causal_only || !cuda::CudnnAttention::takes(shape))
    return std::nullopt;
  return shape;
}

}  // namespace

plan::PassWork work_of(const Graph& graph, const Node& node) {
  if (node.collective && node.collective->kind == Collective::Kind::reduce_scatter) {
    const ValueId slot = node.collective->slot;
    if (slot != no_value && graph.at(slot).dtype == at::kBFloat16)
      return {.bf16_gradients = graph.at(slot).elements()};
  }
  const bool zeroes = node.collective && node.collective->kind == Collective::Kind::zero_gradient;
  if (node.collective ? !zeroes : communicates(node)) return {};
  if (const auto name = operator_of(node); name.starts_with("teson::flash_attention"))
    return {.launches = 1,
            .attention_flops = attention_flops(graph, node, name.ends_with("_backward"))};
  if (const double flops = matmul_flops(graph, node); flops > 0)
    return {.launches = 1, .matmul_flops = flops};
  // A second kernel finishes each of a region's column sums.
  const auto* const region = dynamic_cast<const gpu::GpuRegion*>(node.kernel.get());
  return {.launches = 1 + (region != nullptr ? std::ssize(region->description().sums) : 0),
          .pointwise_bytes = pointwise_bytes(graph, node)};
}

// FlashAttention's deterministic backward pass (flash_api.cpp) keeps an fp32 copy of dQ for each
// block of a head, and dK and dV for every query head. Of packed rows, the worst case counts.
// cuDNN's keeps the scores' gradient instead of dQ. The larger counts, since the GPU chooses.
std::int64_t workspace_of(const Graph& graph, const Node& node) {
  constexpr std::int64_t multiprocessors = 132, block = 128, documents_max = 256;
  if (!node.adds_to.empty()) return gradient_workspace(graph, node);
  if (operator_of(node) != "teson::flash_attention_backward") return 0;
  const Value& queries = graph.at(node.argument("queries").values.front());
  const std::int64_t rows = queries.sizes[0], heads = queries.sizes[1], length = queries.sizes[2],
                     size = queries.sizes[3];
  if (queries.dtype != at::kBFloat16 || size % 8 != 0 || size > 256) return 0;
  const auto sums = [&](std::int64_t sequences, std::int64_t tokens) {
    const std::int64_t copies = (multiprocessors - 1) / (sequences * heads) + 1;
    return 4 * tokens * heads * (copies * round_up(size, size <= 128 ? 32 : 64) + 1);
  };
  std::int64_t bytes = sums(rows, rows * round_up(length, block));
  const bool is_packed = !node.argument("host_positions").is_none();
  for (std::int64_t count = 1; is_packed && count <= std::min(documents_max, rows * length);
       ++count)
    bytes = std::max(bytes, sums(count, std::min(count, rows) * length + block * count));
  const bool shares_heads = graph.at(node.argument("keys").values.front()).sizes[1] < heads;
  if (const auto shape = shape_for_cudnn(graph, node))
    bytes = std::max(bytes, cuda::CudnnAttention::score_bytes(*shape));
  return bytes + (shares_heads ? 4 * queries.elements() : 0);
}

}  // namespace teson::graph

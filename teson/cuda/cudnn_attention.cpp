#include "teson/cuda/cudnn_attention.h"

#include <cstddef>
#include <limits>
#include <utility>
#include <vector>

namespace teson::cuda {
namespace {

using Layout = CudnnGraph::Layout;
using Tensor = CudnnGraph::Tensor;
using Pointwise = CudnnApi::Pointwise;

constexpr std::size_t cudnn_version_min = 91900;
constexpr std::int64_t element_bytes = 2;
constexpr std::int64_t score_bytes_max = std::int64_t{2} << 30;
// Each length compiles kernels of its own, which batches of any length would do in most steps.
constexpr std::int64_t length_unit = 128, length_min = 512;

// Which of the tensors of AttentionBackward have the keys' number of heads.
constexpr std::array<bool, attention_tensors> has_kv_heads = {false, true,  true, false,
                                                              false, false, true, true};

std::int64_t bytes_of_scores(const AttentionShape& shape) {
  return element_bytes * shape.batch * shape.heads * shape.length * shape.length;
}

// The largest equal parts whose scores fit: whole sequences, or else heads of one sequence. The
// heads that share keys stay together.
AttentionShape part_of(const AttentionShape& whole) {
  AttentionShape part = whole;
  while (part.batch > 1 &&
         (whole.batch % part.batch != 0 || bytes_of_scores(part) > score_bytes_max))
    --part.batch;
  while (part.kv_heads > 1 &&
         (whole.kv_heads % part.kv_heads != 0 || bytes_of_scores(part) > score_bytes_max)) {
    --part.kv_heads;
    part.heads -= whole.heads / whole.kv_heads;
  }
  return part;
}

// The sum of the output times its gradient, for each query. It begins the workspace.
std::int64_t row_sum_bytes(const AttentionShape& part) {
  return static_cast<std::int64_t>(sizeof(float)) * part.batch * part.heads * part.length;
}

// The gradient of the keys or the values, which sums over the heads that share them.
void add_shared_gradient(CudnnGraph& graph, const Tensor& weights, const Tensor& rows,
                         const Tensor& gradient) {
  const CudnnApi::Data type = rows.layout.type;
  const Tensor transposed = graph.transpose(weights, type);
  if (rows.layout.sizes == gradient.layout.sizes) {
    graph.matmul(transposed, rows, gradient);
    return;
  }
  const Tensor by_head = graph.temporary(Layout::dense(rows.layout.sizes, type));
  graph.sum(graph.matmul(transposed, rows, by_head), gradient);
}

// Algorithm 2 of FlashAttention-2 (Dao, 2023). cuDNN recognizes it only with exactly these
// operations, including the product with 1 that stands for dropout.
void describe_backward(CudnnGraph& graph, const AttentionLayout& layout) {
  const auto [batch, heads, kv_heads, length, head_size] = layout.shape;
  const auto type = layout.is_fp16 ? CudnnApi::Data::fp16 : CudnnApi::Data::bf16;
  const auto layout_of = [&](std::size_t i) {
    const AttentionShape& shape = layout.shape;
    const auto& strides = layout.strides[i];
    return Layout{{shape.batch, has_kv_heads[i] ? shape.kv_heads : shape.heads, shape.length,
                   shape.head_size},
                  {strides[0], strides[1], strides[2], 1},
                  type};
  };
  const Layout per_query = Layout::dense({batch, heads, length, 1});
  const Layout per_pair = Layout::dense({batch, heads, length, length});
  const Tensor queries = graph.argument(layout_of(0));
  const Tensor keys = graph.argument(layout_of(1).transposed());
  const Tensor values = graph.argument(layout_of(2).transposed());
  const Tensor output = graph.argument(layout_of(3));
  const Tensor output_gradient = graph.argument(layout_of(4));
  const Tensor query_gradient = graph.argument(layout_of(5));
  const Tensor key_gradient = graph.argument(layout_of(6));
  const Tensor value_gradient = graph.argument(layout_of(7));
  const Tensor log_sums = graph.argument(per_query);
  const Tensor row_sums = graph.argument(per_query);
  const Tensor scale = graph.host_float();
  const Tensor one = graph.host_float();

  const Tensor products = graph.pointwise(Pointwise::multiply, {output_gradient, output});
  const Tensor sums = graph.sum(products, graph.temporary(per_query));
  graph.pointwise(Pointwise::multiply, {sums, one}, row_sums);

  Tensor scores = graph.matmul(queries, keys, graph.temporary(per_pair));
  scores = graph.pointwise(Pointwise::multiply, {scores, scale});
  scores = graph.pointwise(Pointwise::subtract, {scores, log_sums});
  if (layout.is_causal) {
    const Tensor is_visible = graph.pointwise(
        Pointwise::greater_or_equal, {graph.index(scores, 2), graph.index(scores, 3)},
        graph.temporary(Layout::dense(per_pair.sizes, CudnnApi::Data::boolean)));
    scores = graph.pointwise(Pointwise::select, {scores, graph.host_float(), is_visible});
  }
  const Tensor weights = graph.pointwise(Pointwise::exp, {scores});
  add_shared_gradient(graph, weights, output_gradient, value_gradient);

  Tensor score_gradient = graph.matmul(output_gradient, values, graph.temporary(per_pair));
  score_gradient = graph.pointwise(Pointwise::subtract, {score_gradient, row_sums});
  score_gradient = graph.pointwise(Pointwise::multiply, {score_gradient, weights});
  score_gradient = graph.pointwise(Pointwise::multiply, {score_gradient, scale});
  add_shared_gradient(graph, score_gradient, queries, key_gradient);
  // A result in fp32 would select the kernel that adds atomically.
  graph.matmul(score_gradient, graph.transpose(keys, CudnnApi::Data::fp32), query_gradient);
}

}  // namespace

CudnnAttention* CudnnAttention::of_gpu(int device) {
  // It is never destroyed, since cuDNN may be unloaded first.
  static CudnnAttention* const found = [device]() -> CudnnAttention* {
    auto gpu = Runtime::load();
    const auto api = CudnnApi::load();
    if (!gpu || !api || api->get_version() < cudnn_version_min) return nullptr;
    gpu->device = device;
    constexpr int hopper = 9;
    return gpu->capability().first == hopper ? new CudnnAttention(*gpu, *api) : nullptr;
  }();
  return found;
}

bool CudnnAttention::takes(const AttentionShape& shape) {
  return shape.length >= length_min && shape.length % length_unit == 0 &&
         (shape.head_size == 64 || shape.head_size == 128) && score_bytes(shape) <= score_bytes_max;
}

std::int64_t CudnnAttention::score_bytes(const AttentionShape& shape) {
  return bytes_of_scores(part_of(shape));
}

const CudnnGraph& CudnnAttention::graph_of(AttentionLayout layout) {
  gpu_.select();
  if (handle_ == nullptr) api_.check(api_.create_handle(&handle_));
  layout.shape = part_of(layout.shape);
  if (const auto known = graphs_.find(layout); known != graphs_.end()) return known->second;
  CudnnGraph graph(api_, handle_);
  describe_backward(graph, layout);
  graph.compile();
  return graphs_.emplace(layout, std::move(graph)).first->second;
}

std::int64_t CudnnAttention::workspace_bytes(const AttentionLayout& layout) {
  const std::scoped_lock lock(mutex_);
  return row_sum_bytes(part_of(layout.shape)) + graph_of(layout).workspace_bytes();
}

void CudnnAttention::backward(const AttentionBackward& call, void* workspace, Stream stream) {
  static constexpr float one = 1, masked = -std::numeric_limits<float>::infinity();
  const std::scoped_lock lock(mutex_);
  const CudnnGraph& graph = graph_of(call.layout);
  const AttentionShape& whole = call.layout.shape;
  const AttentionShape part = part_of(whole);
  for (std::int64_t row = 0; row < whole.batch; row += part.batch) {
    for (std::int64_t kv_head = 0; kv_head < whole.kv_heads; kv_head += part.kv_heads) {
      const std::int64_t head = kv_head * (whole.heads / whole.kv_heads);
      std::vector<const void*> arguments;
      for (std::size_t i = 0; i < attention_tensors; ++i) {
        const auto& strides = call.layout.strides[i];
        const std::int64_t first =
            row * strides[0] + (has_kv_heads[i] ? kv_head : head) * strides[1];
        arguments.push_back(static_cast<std::byte*>(call.tensors[i]) + element_bytes * first);
      }
      const float* const log_sums = call.log_sums + (row * whole.heads + head) * whole.length;
      arguments.insert(arguments.end(), {log_sums, workspace, &call.scale, &one});
      if (call.layout.is_causal) arguments.push_back(&masked);
      graph.run(stream, arguments, static_cast<std::byte*>(workspace) + row_sum_bytes(part));
    }
  }
}

}  // namespace teson::cuda

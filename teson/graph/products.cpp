#include <algorithm>
#include <cstddef>
#include <functional>
#include <memory>
#include <numeric>
#include <utility>
#include <vector>

#include <ATen/core/Tensor.h>
#include <ATen/ops/from_blob.h>

#include "teson/graph/graph.h"
#include "teson/graph/internal/own_products.h"
#include "teson/graph/internal/working_memory.h"
#include "teson/graph/loops.h"
#include "teson/graph/parallel_for.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// With fewer rows most time would go into packing the right matrix.
constexpr std::int64_t rows_min = 32;
// Threads get multiples of so many rows or columns, which are whole panels.
constexpr std::int64_t split_unit = 32;
// Multiplications that are worth a thread.
constexpr std::int64_t thread_work = 1 << 20;

MatrixStrides strides_of(const Value& value) {
  return {value.strides[0], value.strides[1]};
}

bool fits(const Value& value) {
  return value.sizes.size() == 2 && (value.strides[0] == 1 || value.strides[1] == 1);
}

// Whether it is a linear layer in fp32.
bool adds_bias(const Graph& graph, const Node& node) {
  if (node.name() != "aten::addmm" || node.arguments[0].is_constant()) return false;
  const Value &bias = graph.at(node.arguments[0].values[0]), &result = graph.at(node.results[0]);
  const auto is_one = [&](const char* name) {
    return node.argument(name).constant.toScalar().equal(1);
  };
  return is_one("alpha") && is_one("beta") && bias.dtype == at::kFloat &&
         result.dtype == at::kFloat && bias.contiguous() &&
         bias.sizes == std::vector{result.sizes[1]};
}

// On these MKL, which libtorch multiplies with, takes its general path.
bool is_from_amd() {
#if defined(__x86_64__)
  return __builtin_cpu_is("amd");
#else
  return false;
#endif
}

// How many lines of a matrix are left without those at its end that hold only zeros.
std::int64_t lines_in_use(const float* matrix, std::int64_t lines, std::int64_t length,
                          std::int64_t stride) {
  using Word = std::uint32_t;
  for (; lines > 0; --lines) {
    const Word* const line = reinterpret_cast<const Word*>(matrix) + (lines - 1) * stride;
    const Word bits = std::reduce(line, line + length, Word{}, std::bit_or<Word>());
    if (static_cast<Word>(bits << 1) != 0) break;  // without the sign
  }
  return lines;
}

// (left, right, perhaps a bias) -> their product, or added to a gradient
class Product final : public Kernel {
 public:
  using Multiply = std::function<void(const ProductShape& shape, const float* left,
                                      const float* right, float* result)>;

  Product(Multiply multiply, const Value& left, const Value& right, const Value& result, bool add)
      : multiply_(std::move(multiply)),
        shape_{.rows = left.sizes[0],
               .columns = right.sizes[1],
               .inner = left.sizes[1],
               .left = strides_of(left),
               .right = strides_of(right),
               .result = result.strides[0],
               .add = add} {}
  std::string name() const override { return "product"; }

  void run(std::span<const void* const> arguments, std::span<void* const> results) override {
    const auto* const left = static_cast<const float*>(arguments[0]);
    const auto* const right = static_cast<const float*>(arguments[1]);
    auto* const result = static_cast<float*>(results[0]);
    // Threads share out what would else be packed by each of them.
    const bool by_rows = shape_.left.column != 1;
    const ProductShape used = arguments.size() > 2 ? shape_ : without_zeros(left, result);
    if (used.rows == 0) return;
    const std::int64_t count = by_rows ? shape_.rows : shape_.columns;
    const std::int64_t grain = std::max<std::int64_t>(
        64, thread_work /
                std::max<std::int64_t>(1, shape_.rows * shape_.columns * shape_.inner / count));
    const std::int64_t units = (count + split_unit - 1) / split_unit;
    parallel_for(units, grain / split_unit, [&](std::int64_t first, std::int64_t last) {
      const std::int64_t begin = first * split_unit, end = std::min(count, last * split_unit);
      ProductShape part = used;
      (by_rows ? part.rows : part.columns) = end - begin;
      float* const to = result + begin * (by_rows ? shape_.result : 1);
      for (std::int64_t row = 0; arguments.size() > 2 && row < part.rows; ++row) {
        std::copy_n(static_cast<const float*>(arguments[2]) + (by_rows ? 0 : begin), part.columns,
                    to + row * part.result);
      }
      multiply_(part, left + (by_rows ? begin * shape_.left.row : 0),
                right + (by_rows ? 0 : begin * shape_.right.column), to);
    });
  }

 private:
  // What remains to be multiplied if `left` ends in zeros, as for tokens without a loss. Writes the
  // other rows of the result.
  ProductShape without_zeros(const float* left, float* result) const {
    ProductShape used = shape_;
    if (shape_.left.column == 1) {
      used.rows = lines_in_use(left, shape_.rows, shape_.inner, shape_.left.row);
    } else {
      used.inner = lines_in_use(left, shape_.inner, shape_.rows, shape_.left.column);
      if (used.inner == 0) used.rows = 0;
    }
    if (!shape_.add)
      std::fill(result + used.rows * shape_.result, result + shape_.rows * shape_.result, 0.0F);
    return used;
  }

  Multiply multiply_;
  ProductShape shape_;
};

Product::Multiply multiply_with(const Loops& loops) {
  return [&loops](const ProductShape& shape, const float* left, const float* right, float* result) {
    loops.multiply(shape, left, right, result,
                   reinterpret_cast<float*>(working_memory(
                       static_cast<std::size_t>(loops.multiply_memory) * sizeof(float))));
  };
}

void multiply_with_libtorch(const ProductShape& shape, const float* left, const float* right,
                            float* result) {
  const auto matrix = [](const float* data, at::IntArrayRef sizes, MatrixStrides strides) {
    return at::from_blob(const_cast<float*>(data), sizes, {strides.row, strides.column},
                         at::kFloat);
  };
  matrix(result, {shape.rows, shape.columns}, {shape.result, 1})
      .addmm_(matrix(left, {shape.rows, shape.inner}, shape.left),
              matrix(right, {shape.inner, shape.columns}, shape.right), /*beta=*/shape.add ? 1 : 0);
}

}  // namespace

bool put_in_products(Graph& graph, const Loops* own) {
  bool changed = false, is_sorted = false;
  for (Node& node : graph.nodes) {
    is_sorted |= node.name() == "sort_tokens";
    const bool adds = node.name() == "aten::addmm_", has_bias = adds_bias(graph, node);
    if (!adds && !has_bias && node.name() != "aten::mm") continue;
    const std::size_t first = adds || has_bias ? 1 : 0;
    const ValueId to = adds ? node.adds_to[0] : node.results[0];
    const Value &left = graph.at(node.arguments[first].values[0]),
                &right = graph.at(node.arguments[first + 1].values[0]);
    if (left.dtype != at::kFloat || right.dtype != at::kFloat) continue;
    // In a sorted head, libtorch's GEMMs skip tokens without a loss too.
    if (own == nullptr && !(is_sorted && node.phase == Phase::forward)) continue;
    if (!fits(left) || !fits(right) || !graph.at(to).contiguous() || left.sizes[0] < rows_min ||
        left.sizes[1] == 0 || right.sizes[1] == 0)
      continue;
    auto multiply = own != nullptr ? multiply_with(*own) : multiply_with_libtorch;
    node.kernel = std::make_shared<Product>(std::move(multiply), left, right, graph.at(to),
                                            has_bias || !node.adds_to.empty());
    node.op.reset();
    node.arguments = {node.arguments[first], node.arguments[first + 1], node.arguments[0]};
    node.arguments.resize(has_bias ? 3 : 2);
    changed = true;
  }
  return changed;
}

bool products(Graph& graph) {
  return put_in_products(graph, is_from_amd() ? loops() : nullptr);
}

}  // namespace teson::graph

// The generated source of regions, as the test device compiles and runs it. Loading a kernel
// compares it with the interpreter, which graph/region_test.cpp compares with float64.
#include <cstdlib>
#include <functional>
#include <string>
#include <vector>

#include <ATen/ops/zeros.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/engine/device/test_support.h"
#include "teson/engine/device/torch_calls.h"
#include "teson/engine/devices.h"
#include "teson/graph/gpu/region_kernels.h"
#include "teson/train/gpu/array_kernels.h"

namespace teson::engine {
namespace {

using graph::Operation;
using graph::gpu::RegionKernels;
using testing::HasSubstr;

// A graph of one region per width, with every operation. Its arrays are strided, broadcast, and
// once misaligned.
graph::Graph regions_of_all_operations(const std::vector<std::int64_t>& widths) {
  using enum Operation;
  graph::Graph graph;
  for (const std::int64_t columns : widths) {
    const std::vector<std::int64_t> shape{7, 41, columns}, single{7, 41, 1};
    const auto full = [&](at::ScalarType dtype, std::int64_t offset = 0) {
      return graph::Value{shape, {columns, 7 * columns, 1}, offset, dtype};
    };
    graph::RegionBuilder region(7 * 41, columns);
    const auto x = region.input(full(at::kBFloat16), shape);
    const auto y = region.input(full(at::kFloat, 1), shape);
    const auto weight = region.input({{columns}, {1}}, shape);
    const auto target = region.input({single, {41, 1, 1}, 0, at::kLong}, single);
    const auto below = region.apply(subtract, {x, region.apply(row_max, {x})});
    const auto total = region.apply(row_sum, {region.apply(exponential, {below})});
    const auto logits = region.apply(subtract, {below, region.apply(logarithm, {total})});
    const auto picked = region.apply(pick, {logits, target}, -100);
    const auto placed = region.apply(place, {region.apply(square_root, {total}), target});
    const auto mixed = region.apply(multiply_add, {placed, region.apply(sigmoid, {y}), weight});
    const auto turned = region.apply(roll, {region.apply(roll, {mixed}, columns / 2)}, 1 % columns);
    const auto is_top = region.apply(equal, {below, region.constant(0)});
    const auto chosen = region.apply(select, {is_top, region.apply(divide, {x, y}), turned});
    const auto product = region.apply(multiply, {region.apply(round_to_bf16, {chosen}), weight});
    region.output(region.apply(add, {product, region.apply(roll, {x}, columns / 2)}),
                  full(at::kBFloat16));
    region.output(region.apply(column_sum, {picked}), {});
    region.output(turned, full(at::kFloat, 3));
    region.output(picked, {single, {41, 1, 1}});
    region.add_to(region.apply(column_sum, {product}));
    graph.nodes.emplace_back().kernel = std::make_shared<graph::gpu::GpuRegion>(
        region.description(), "width " + std::to_string(columns));
  }
  return graph;
}

c10::Device fused_device() {
  return take_device(on_test_device({}).train).value();
}

template <typename Load>
std::string error_if_miscompiled(const char* edit, const Load& load) {
  ::setenv("TESON_TEST_DEVICE_MISCOMPILE", edit, 1);
  const auto loaded = load();
  ::unsetenv("TESON_TEST_DEVICE_MISCOMPILE");
  if (loaded) return "";
  EXPECT_EQ(loaded.error().kind, ErrorKind::invalid);
  EXPECT_TRUE(loaded.error().message.ends_with(job::fused_kernels_advice));
  return loaded.error().message;
}

TEST(FusedKernels, generated_source_has_the_bits_of_the_interpreter) {
  const auto loaded =
      RegionKernels::load(regions_of_all_operations({1, 7, 36, 128, 1001, 8208}), fused_device());
  EXPECT_TRUE(loaded) << loaded.error().message;
}

TEST(FusedKernels, the_check_catches_a_wrong_region) {
  const graph::Graph graph = regions_of_all_operations({520});
  const auto load = [&] { return RegionKernels::load(graph, fused_device()); };
  // One rounding more, no barrier, and a column sum without its last chunk.
  for (const char* edit :
       {"return 1.0F / (1.0F + exponential(-x))|return 3.0F / (3.0F + 3.0F * exponential(-x))",
        "    __syncthreads();\n    if (lane|    if (lane", "chunk < chunks|chunk + 1 < chunks"})
    EXPECT_THAT(error_if_miscompiled(edit, load), HasSubstr("width 520 differs from the host"))
        << edit;
  EXPECT_THAT(error_if_miscompiled("load_pack<width, false|load_pack<width, true", load),
              HasSubstr("misaligned address"));
  EXPECT_THAT(error_if_miscompiled("is_row ? next : 0|nothing", load),
              HasSubstr("NVRTC returned 6"));
}

TEST(FusedKernels, the_check_catches_a_wrong_array_kernel) {
  const auto load = [] { return train::ArrayKernels::load(gpu_of(fused_device())); };
  for (const auto& [edit, kernel] :
       {std::pair("/ root_correction|* (1 / root_correction)", "adamw"),
        std::pair("first >= terms|first >= terms - 1", "sum_in_order"),
        std::pair("const double element|const float element", "square_sums"),
        std::pair("same_bits<int>|same_bits<unsigned>", "digest")})
    EXPECT_THAT(error_if_miscompiled(edit, load), HasSubstr(std::string(kernel) + " differs"));
}

TEST(FusedKernels, a_target_that_is_no_class_is_an_error) {
  graph::RegionBuilder region(1, 8);
  const std::vector<std::int64_t> shape{1, 8}, single{1, 1};
  const auto logits = region.input({shape, {8, 1}}, shape);
  const auto target = region.input({single, {1, 1}, 0, at::kLong}, single);
  region.output(region.apply(Operation::pick, {logits, target}, -100), {single, {1, 1}});
  graph::Graph graph;
  const auto kernel = graph.nodes.emplace_back().kernel =
      std::make_shared<graph::gpu::GpuRegion>(region.description(), "loss");
  const RegionKernels kernels = RegionKernels::load(graph, fused_device()).value();
  const auto pick = [&](std::int64_t which) {
    const at::Tensor row = at::zeros({8}, fused_device()).fill_(3), picked = row.clone();
    const at::Tensor column = at::zeros({1}, row.options().dtype(at::kLong)).fill_(which);
    kernels.launch(*kernel, std::array{row.const_data_ptr(), column.const_data_ptr()},
                   std::array{picked.mutable_data_ptr()});
    return picked[0].item<float>();
  };
  EXPECT_EQ(pick(7), 3);
  EXPECT_EQ(pick(-100), 0);
  for (const std::int64_t wrong : {8, -1})
    EXPECT_THAT([&] { pick(wrong); }, testing::ThrowsMessage<c10::Error>(HasSubstr("is_a_class")));
}

}  // namespace
}  // namespace teson::engine

#include "teson/graph/gpu/region_kernels.h"

#include <algorithm>
#include <set>
#include <utility>
#include <vector>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/empty.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>

#include "teson/cuda/arithmetic.h"
#include "teson/graph/gpu/kernel_check.h"
#include "teson/graph/internal/index.h"

namespace teson::graph::gpu {
namespace {

using cuda::fold_lanes;

struct RegionSources {
  explicit RegionSources(const Graph& graph) {
    std::map<std::string, std::string> known;
    for (const Node& node : graph.nodes) {
      const auto* const region = dynamic_cast<const GpuRegion*>(node.kernel.get());
      if (region == nullptr) continue;
      const auto [kernel, is_new] =
          known.try_emplace(region_source(region->description(), region->layout()),
                            fmt::format("region{}", known.size()));
      names.emplace_back(region, kernel->second);
      if (!is_new) continue;
      // The second bound gives a CUDA thread 128 registers, or ptxas spills to fit more blocks.
      text += fmt::format(
          "\n// {}\nextern \"C\" __global__ void __launch_bounds__({}, is_hip ? 1 : {})\n    {}{}",
          region->name(), region->layout().threads, 512 / region->layout().threads, kernel->second,
          kernel->first);
    }
  }

  std::string text;
  std::vector<std::pair<const GpuRegion*, std::string>> names;
};

// Random contents for each of a node's arguments, results and gradients, as far as the layout's
// rows reach. Numbers per row are positive, since roots are taken of them.
std::vector<at::Tensor> random_operands(const RegionDescription& region,
                                        const ThreadLayout& layout) {
  using enum RegionDescription::Source;
  const at::Generator random = at::detail::createCPUGenerator(1);
  const std::size_t scratch = layout.chunk_floats > 0 ? 1 : 0;
  std::vector<at::Tensor> made(region.arguments + region.results + scratch + region.gradients);
  for (const RegionDescription::Array& array : region.arrays) {
    if (array.source != argument && array.source != result) continue;
    std::int64_t last = 0;
    for (std::int64_t row = 0; row < layout.rows; ++row)
      last = std::max(last, array.offset_of(row));
    const at::Tensor numbers = at::empty({last + region.width_of(array)});
    made[array.index + (array.source == result ? region.arguments : 0)] =
        array.item == 8 ? numbers.random_(region.columns, random).to(at::kLong)
                        : numbers.uniform_(region.width_of(array) > 1 ? -4 : 0.25, 4, random)
                              .to(array.item == 2 ? at::kBFloat16 : at::kFloat);
  }
  for (const RegionDescription::Sum& sum : region.sums) {
    made[region.arguments + region.place_of(sum)] =
        at::empty({region.width_of(region.arrays[index(sum.variable)])}).uniform_(-1, 1, random);
  }
  if (scratch > 0) {
    made[region.arguments + region.results] =
        at::empty({layout.chunks() * layout.chunk_floats}).zero_();
  }
  return made;
}

}  // namespace

RegionKernels::RegionKernels(c10::Device device, cuda::KernelModule module)
    : device_(device), module_(std::move(module)), join_chunks_(module_.function("join_chunks")) {}

std::string RegionKernels::source(const Graph& graph) {
  return RegionSources(graph).text;
}

Result<RegionKernels> RegionKernels::load(const Graph& graph, c10::Device device) {
  const RegionSources sources(graph);
  return try_kernels([&]() -> Result<RegionKernels> {
    TESON_TRY(cuda::Runtime gpu, cuda::Runtime::load());
    gpu.device = device.index();  // NOLINT(bugprone-signed-char-misuse): it is a number
    TESON_TRY(auto module, cuda::KernelModule::load(gpu, sources.text));
    RegionKernels kernels(device, std::move(module));
    std::set<std::string> checked;
    for (const auto& [region, name] : sources.names) {
      kernels.functions_[region] = kernels.module_.function(name);
      if (checked.insert(name).second) TESON_TRY_VOID(kernels.check(*region));
    }
    return kernels;
  });
}

// The rows are enough for several blocks, a last chunk that is cut short, and both levels of a
// column sum. The binary is the one that training uses.
Result<void> RegionKernels::check(const GpuRegion& region) const {
  const RegionDescription& description = region.description();
  const int chunks = std::max(region.layout().chunks_per_block(), fold_lanes) + 1;
  ThreadLayout layout(description, std::min<std::int64_t>(description.rows, 2 * chunks + 1));
  layout.chunk_rows = std::min<std::int64_t>(layout.chunk_rows, 2);
  const std::vector<at::Tensor> expected = random_operands(description, layout);
  std::vector<at::Tensor> found;
  std::vector<void*> on_host, on_device;
  for (const at::Tensor& operand : expected) {
    on_host.push_back(operand.mutable_data_ptr());
    on_device.push_back(found.emplace_back(operand.to(device_)).mutable_data_ptr());
  }
  const std::size_t arguments = description.arguments;
  launch(region, layout, {on_device.data(), arguments}, std::span(on_device).subspan(arguments));
  run_on_host(description, layout, {on_host.data(), arguments},
              std::span(on_host).subspan(arguments));
  for (std::size_t i = arguments; i < expected.size(); ++i)
    TESON_TRY_VOID(expect_same_bits(region.name(), found[i], expected[i]));
  return {};
}

void RegionKernels::launch(const Kernel& region, std::span<const void* const> arguments,
                           std::span<void* const> results) const {
  const auto& own = dynamic_cast<const GpuRegion&>(region);
  launch(own, own.layout(), arguments, results);
}

void RegionKernels::launch(const GpuRegion& region, const ThreadLayout& layout,
                           std::span<const void* const> arguments,
                           std::span<void* const> results) const {
  const RegionDescription& description = region.description();
  std::vector<const void*> parameters;
  for (const void* const& argument : arguments)
    parameters.push_back(static_cast<const void*>(&argument));
  for (void* const& result : results.first(results.size() - description.gradients))
    parameters.push_back(static_cast<const void*>(&result));
  parameters.insert(parameters.end(), {&layout.rows, &layout.chunk_rows});
  const int per_block = layout.chunks_per_block();
  const cuda::Stream stream =
      c10::impl::VirtualGuardImpl(device_.type()).getStream(device_).native_handle();
  module_.launch(stream, functions_.at(&region), (layout.chunks() + per_block - 1) / per_block,
                 layout.threads, parameters);
  for (const RegionDescription::Sum& sum : description.sums) {
    const auto* const scratch = static_cast<const float*>(results[description.results]);
    const std::int64_t columns = description.width_of(description.arrays[index(sum.variable)]);
    module_.call(stream, join_chunks_, (columns + fold_lanes - 1) / fold_lanes,
                 fold_lanes * fold_lanes, scratch + layout.places[index(sum.variable)],
                 layout.chunks(), layout.chunk_floats, columns, results[description.place_of(sum)],
                 sum.adds ? 1 : 0);
  }
}

}  // namespace teson::graph::gpu

#include "teson/engine/device/array_kernels.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/empty.h>

#include "teson/base/random.h"
#include "teson/graph/gpu/kernel_check.h"
#include "teson/train/optim/adamw.h"

namespace teson::engine {
namespace {

// These mirror array_kernels.cu.
constexpr int block_threads = 256, terms_max = 64;
struct KernelSum {
  float* own;
  const float* others;
  std::size_t count, stride;
};
using KernelSums = std::array<KernelSum, 64>;

std::int64_t blocks_for(std::size_t elements) {
  return static_cast<std::int64_t>((elements + block_threads - 1) / block_threads);
}

at::Tensor table_of(ArrayKernels::Pieces pieces, c10::Device device) {
  const at::Tensor table = at::empty({std::ssize(pieces), 2}, at::kLong);
  auto* entry = table.mutable_data_ptr<std::int64_t>();
  for (const std::span<const float> piece : pieces) {
    *entry++ = std::bit_cast<std::int64_t>(piece.data());
    *entry++ = std::ssize(piece);
  }
  return table.to(device);
}

}  // namespace

at::Tensor digest_keys(c10::Device device) {
  const at::Tensor keys = at::empty({2, train::flat_block / 2}, at::kLong);
  for (std::int64_t i = 0; i < keys.numel(); ++i)
    keys.mutable_data_ptr<std::int64_t>()[i] =
        static_cast<std::int64_t>(mix({static_cast<std::uint64_t>(i)}) | 1U);
  return keys.to(device);
}

at::Tensor digest_of_words(const at::Tensor& words, const at::Tensor& upper,
                           const at::Tensor& keys) {
  upper.copy_(words).bitwise_right_shift_(32).mul_(keys[1]);
  return words.mul_(keys[0]).add_(upper).sum(-1);
}

ArrayKernels::ArrayKernels(graph::gpu::KernelModule module)
    : module_(std::move(module)),
      adamw_(module_.function("adamw")),
      sum_in_order_(module_.function("sum_in_order")),
      square_sums_(module_.function("square_sums")),
      digest_(module_.function("digest")) {}

Result<ArrayKernels> ArrayKernels::load(c10::Device device) {
  return graph::gpu::try_kernels([&]() -> Result<ArrayKernels> {
    TESON_TRY(auto module, graph::gpu::KernelModule::load(device, array_kernels_source));
    ArrayKernels kernels(std::move(module));
    // The magnitudes are such that some squares are denormal.
    const at::Generator random = at::detail::createCPUGenerator(1);
    const at::Tensor numbers = at::empty({4 * 5001}).uniform_(-50, 2, random).exp_();
    numbers.mul_(at::empty(numbers.sizes()).uniform_(-1, 1, random));
    TESON_TRY_VOID(kernels.check_adamw_and_sums(numbers));
    TESON_TRY_VOID(kernels.check_reductions(numbers));
    return kernels;
  });
}

void ArrayKernels::adamw(const train::AdamWStep& step, bool decays, std::span<float> weights,
                         const float* gradients, float* m, float* v) const {
  module_.call(adamw_, blocks_for(weights.size()), block_threads, weights.data(), gradients, m, v,
               weights.size(), step.gradient_scale, step.beta1, step.beta2, step.epsilon,
               std::sqrt(step.bias_correction2),
               1.0F - step.learning_rate * (decays ? step.weight_decay : 0.0F),
               step.learning_rate / step.bias_correction1);
}

// With more terms than a kernel takes, each subtree is first summed into its leftmost term.
void ArrayKernels::sum_in_order(std::span<const train::OrderedSum> sums, int terms) const {
  for (const auto some : train::chunks_of(sums, KernelSums().size())) {
    for (std::size_t apart = 1; std::cmp_less(apart, terms); apart *= terms_max) {
      const int left = (terms - 1) / static_cast<int>(apart) + 1;
      for (int first = 0; first + 1 < left; first += terms_max) {
        KernelSums table{};
        std::int64_t blocks = 0;
        for (std::size_t i = 0; i < some.size(); ++i) {
          const auto& [own, others, stride] = some[i];
          const std::size_t term = static_cast<std::size_t>(first) * apart;
          table[i] = {first == 0 ? own.data() : others + (term - 1) * stride,
                      others + (term + apart - 1) * stride, own.size(), apart * stride};
          blocks = std::max(blocks, blocks_for(own.size()));
        }
        module_.call(sum_in_order_, blocks * std::ssize(some), block_threads, table,
                     static_cast<unsigned>(blocks), std::min(terms_max, left - first));
      }
    }
  }
}

at::Tensor ArrayKernels::square_sums(Pieces pieces) const {
  const at::Tensor table = table_of(pieces, module_.device());
  const at::Tensor sums = at::empty({table.size(0)}, table.options().dtype(at::kDouble));
  module_.call(square_sums_, table.size(0), block_threads, table.const_data_ptr(),
               sums.mutable_data_ptr());
  return sums.cpu();
}

at::Tensor ArrayKernels::digest(Pieces pieces, const at::Tensor& keys) const {
  const at::Tensor table = table_of(pieces, module_.device());
  const at::Tensor digests = at::empty({table.size(0)}, table.options());
  module_.call(digest_, table.size(0), block_threads, table.const_data_ptr(),
               digests.mutable_data_ptr(), keys.const_data_ptr(), keys.size(1));
  return digests.cpu();
}

// The reference is what a worker on a CPU computes.
Result<void> ArrayKernels::check_adamw_and_sums(const at::Tensor& numbers) const {
  const auto count = static_cast<std::size_t>(numbers.numel() / 4);
  at::Tensor expected = numbers.clone();
  expected.view({4, -1})[3].square_();
  at::Tensor found = expected.to(module_.device());
  auto *host = expected.mutable_data_ptr<float>(), *device = found.mutable_data_ptr<float>();
  const train::AdamWStep step = train::adamw_step({}, 1e-2, 3, 0.7F);
  const train::FlatBlock block{.end = numbers.numel() / 4, .decay = true};
  train::adamw_update({&block, 1}, step, host, host + count, host + 2 * count, host + 3 * count);
  adamw(step, block.decay, {device, count}, device + count, device + 2 * count, device + 3 * count);
  TESON_TRY_VOID(graph::gpu::expect_same_bits("adamw", found, expected));
  for (const int terms : {3, terms_max}) {
    const auto sums_in = [](float* at) {
      return std::array{train::OrderedSum{{at, 290}, at + 300, 290},
                        train::OrderedSum{{at + 290, 10}, at + 19000, 11}};
    };
    found.copy_(numbers);
    expected.copy_(numbers);
    train::host_arrays({})->sum_in_order(sums_in(host), terms);
    sum_in_order(sums_in(device), terms);
    TESON_TRY_VOID(graph::gpu::expect_same_bits("sum_in_order", found.narrow(0, 0, 300),
                                                expected.narrow(0, 0, 300)));
  }
  return {};
}

Result<void> ArrayKernels::check_reductions(const at::Tensor& numbers) const {
  const at::Tensor on_device = numbers.to(module_.device()), keys = digest_keys(c10::kCPU);
  const std::array<std::int64_t, 4> cuts{0, 1, 258, numbers.numel()};
  std::vector<std::span<const float>> pieces;
  const at::Tensor sums = at::empty({3}, at::kDouble), digests = at::empty({3}, at::kLong);
  for (std::size_t i = 0; i + 1 < cuts.size(); ++i) {
    const std::int64_t count = cuts[i + 1] - cuts[i], pairs = (count + 1) / 2;
    pieces.emplace_back(on_device.const_data_ptr<float>() + cuts[i], count);
    const float* const piece = numbers.const_data_ptr<float>() + cuts[i];
    std::array<double, block_threads> partial{};
    for (std::int64_t j = 0; j < count; ++j)
      partial[static_cast<std::size_t>(j % block_threads)] += double{piece[j]} * double{piece[j]};
    sums.mutable_data_ptr<double>()[i] = std::accumulate(partial.begin(), partial.end(), 0.0);
    const at::Tensor padded = at::empty({2 * pairs}).zero_();
    std::copy_n(piece, count, padded.mutable_data_ptr<float>());
    digests[static_cast<std::int64_t>(i)] = digest_of_words(
        padded.view(at::kLong), at::empty({pairs}, at::kLong), keys.narrow(1, 0, pairs));
  }
  TESON_TRY_VOID(graph::gpu::expect_same_bits("square_sums", square_sums(pieces), sums));
  return graph::gpu::expect_same_bits("digest", digest(pieces, keys.to(module_.device())), digests);
}

}  // namespace teson::engine

#include "teson/train/gpu/array_kernels.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <numeric>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/random.h"
#include "teson/train/optim/adamw.h"

namespace teson::train {
namespace {

// These mirror array_kernels.cu.
constexpr int block_threads = 256, terms_max = 64;
struct KernelSum {
  float* own;
  const float* others;
  std::size_t count, stride;
};
using KernelSums = std::array<KernelSum, 64>;
struct KernelPiece {
  const float* data;
  std::size_t count;
};

std::int64_t blocks_for(std::size_t elements) {
  return static_cast<std::int64_t>((elements + block_threads - 1) / block_threads);
}

template <typename Number>
Result<void> expect_same_bits(const char* kernel, const std::vector<Number>& found,
                              const std::vector<Number>& expected) {
  if (std::memcmp(found.data(), expected.data(), std::span(found).size_bytes()) == 0) return {};
  return fail(cuda::unusable(fmt::format("{} differs from the host", kernel)));
}

}  // namespace

std::vector<std::uint64_t> digest_keys() {
  std::vector<std::uint64_t> keys(flat_block);
  for (std::size_t i = 0; i < keys.size(); ++i)
    keys[i] = mix({i}) | 1U;
  return keys;
}

ArrayKernels::ArrayKernels(const cuda::Gpu& gpu, cuda::KernelModule module)
    : gpu_(gpu),
      module_(std::move(module)),
      adamw_(module_.function("adamw")),
      sum_in_order_(module_.function("sum_in_order")),
      square_sums_(module_.function("square_sums")),
      digest_(module_.function("digest")) {}

Result<ArrayKernels> ArrayKernels::load(const cuda::Gpu& gpu) {
  // The magnitudes are such that some squares are denormal.
  CounterRandom random({1});
  std::vector<float> numbers(std::size_t{4} * 5001);
  for (float& number : numbers) {
    const double magnitude = std::exp(52 * random.uniform() - 50);
    number = static_cast<float>(magnitude * (2 * random.uniform() - 1));
  }
  try {
    auto module = cuda::KernelModule::load(gpu.runtime, array_kernels_source);
    if (!module) return fail(cuda::unusable(module.error().message));
    ArrayKernels kernels(gpu, std::move(*module));
    TESON_TRY_VOID(kernels.check_adamw_and_sums(numbers));
    TESON_TRY_VOID(kernels.check_reductions(numbers));
    return kernels;
  } catch (const cuda::DeviceError& error) {
    return fail(cuda::unusable(error.what()));
  }
}

void ArrayKernels::adamw(const AdamWStep& step, bool decays, std::span<float> weights,
                         const float* gradients, float* m, float* v) const {
  module_.call(gpu_.stream(), adamw_, blocks_for(weights.size()), block_threads, weights.data(),
               gradients, m, v, weights.size(), step.gradient_scale, step.beta1, step.beta2,
               step.epsilon, std::sqrt(step.bias_correction2),
               1.0F - step.learning_rate * (decays ? step.weight_decay : 0.0F),
               step.learning_rate / step.bias_correction1);
}

// With more terms than a kernel takes, each subtree is first summed into its leftmost term.
void ArrayKernels::sum_in_order(std::span<const OrderedSum> sums, int terms) const {
  for (const auto some : chunks_of(sums, KernelSums().size())) {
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
        module_.call(gpu_.stream(), sum_in_order_, blocks * std::ssize(some), block_threads, table,
                     static_cast<unsigned>(blocks), std::min(terms_max, left - first));
      }
    }
  }
}

template <typename Number, typename... Others>
void ArrayKernels::reduce(void* kernel, Pieces pieces, std::span<Number> results,
                          Others... others) const {
  const cuda::OnStream asked_once(gpu_.stream());
  // A copy from pinned memory does not make the host wait.
  const auto entries = gpu_.allocate<KernelPiece>(pieces.size(), /*is_pinned=*/true);
  std::ranges::transform(pieces, entries.get(), [](std::span<const float> piece) {
    return KernelPiece{piece.data(), piece.size()};
  });
  const auto table = gpu_.allocate<KernelPiece>(pieces.size());
  gpu_.copy(table.get(), entries.get(), pieces.size() * sizeof(KernelPiece));
  const auto found = gpu_.allocate<Number>(pieces.size());
  module_.call(gpu_.stream(), kernel, std::ssize(pieces), block_threads, table.get(), found.get(),
               others...);
  gpu_.copy_and_wait(results.data(), found.get(), results.size_bytes());
}

void ArrayKernels::square_sums(Pieces pieces, std::span<double> sums) const {
  reduce(square_sums_, pieces, sums);
}

void ArrayKernels::digest(Pieces pieces, const std::uint64_t* keys,
                          std::span<std::uint64_t> digests) const {
  reduce(digest_, pieces, digests, keys, std::int64_t{flat_block / 2});
}

// The reference is what a worker on a CPU computes.
Result<void> ArrayKernels::check_adamw_and_sums(const std::vector<float>& numbers) const {
  const std::size_t count = numbers.size() / 4;
  std::vector<float> expected = numbers, found = numbers;
  for (float& second_moment : std::span(expected).last(count))
    second_moment *= second_moment;
  auto memory = gpu_.upload(expected);
  float *host = expected.data(), *device = memory.get();
  const AdamWStep step = adamw_step({}, 1e-2, 3, 0.7F);
  const FlatBlock block{.end = static_cast<std::int64_t>(count), .decay = true};
  adamw_update({&block, 1}, step, host, host + count, host + 2 * count, host + 3 * count);
  adamw(step, block.decay, {device, count}, device + count, device + 2 * count, device + 3 * count);
  gpu_.copy_and_wait(found.data(), device, std::span(found).size_bytes());
  TESON_TRY_VOID(expect_same_bits("adamw", found, expected));
  // Only the sums are compared, since their other terms may be overwritten.
  found.resize(300);
  for (const int terms : {3, terms_max}) {
    const auto sums_in = [](float* at) {
      return std::array{OrderedSum{{at, 290}, at + 300, 290},
                        OrderedSum{{at + 290, 10}, at + 19000, 11}};
    };
    expected = numbers;
    memory = gpu_.upload(numbers);
    host_arrays({})->sum_in_order(sums_in(expected.data()), terms);
    sum_in_order(sums_in(memory.get()), terms);
    gpu_.copy_and_wait(found.data(), memory.get(), std::span(found).size_bytes());
    TESON_TRY_VOID(expect_same_bits("sum_in_order", found, expected));
  }
  return {};
}

Result<void> ArrayKernels::check_reductions(const std::vector<float>& numbers) const {
  const auto memory = gpu_.upload(numbers);
  const std::vector<std::uint64_t> keys = digest_keys();
  const std::array<std::size_t, 4> cuts{0, 1, 258, numbers.size()};
  std::vector<std::span<const float>> pieces;
  std::vector<double> sums, found_sums(3);
  std::vector<std::uint64_t> digests(3), found_digests(3);
  for (std::size_t i = 0; i + 1 < cuts.size(); ++i) {
    const std::size_t count = cuts[i + 1] - cuts[i];
    pieces.emplace_back(memory.get() + cuts[i], count);
    const float* const piece = numbers.data() + cuts[i];
    std::array<double, block_threads> partial{};
    for (std::size_t j = 0; j < count; ++j)
      partial[j % block_threads] += double{piece[j]} * double{piece[j]};
    sums.push_back(std::accumulate(partial.begin(), partial.end(), 0.0));
    std::vector<std::int64_t> words((count + 1) / 2);
    std::memcpy(words.data(), piece, count * sizeof(float));
    for (std::size_t j = 0; j < words.size(); ++j) {
      digests[i] += static_cast<std::uint64_t>(words[j]) * keys[j] +
                    static_cast<std::uint64_t>(words[j] >> 32) * keys[keys.size() / 2 + j];
    }
  }
  square_sums(pieces, found_sums);
  TESON_TRY_VOID(expect_same_bits("square_sums", found_sums, sums));
  digest(pieces, gpu_.upload(keys).get(), found_digests);
  return expect_same_bits("digest", found_digests, digests);
}

}  // namespace teson::train

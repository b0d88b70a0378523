#include "teson/train/arrays.h"

#include <algorithm>
#include <utility>

#include "teson/base/hash.h"
#include "teson/base/pages.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::train {
namespace {

class HostArrays final : public Arrays {
 public:
  explicit HostArrays(HostKernels kernels) : kernels_{.host = std::move(kernels)} {}

  Array allocate(std::size_t elements) override {
    const auto pages = allocate_pages(elements * sizeof(float));
    return {reinterpret_cast<float*>(pages.get()), [pages](float*) {}};
  }
  void clear(float* array, std::size_t elements) override {
    share_elements(elements, [&](std::size_t begin, std::size_t end) {
      std::fill(array + begin, array + end, 0.0F);
    });
  }
  void copy(std::span<const float> from, float* to) override { write(from, to); }
  void add(float* left, const float* right, std::size_t elements) override {
    share_elements(elements, [=](std::size_t begin, std::size_t end) {
      for (std::size_t i = begin; i < end; ++i)
        left[i] = left[i] + right[i];
    });
  }

  bool on_device() const override { return false; }
  Array allocate_copy(std::size_t elements) override { return allocate(elements); }
  void read(const float* array, std::span<float> into) override {
    std::copy_n(array, into.size(), into.data());
  }
  void write(std::span<const float> from, float* array) override {
    std::copy(from.begin(), from.end(), array);
  }

  Reader concurrent_reader() override {
    return [this](const float* array, std::span<float> into) { read(array, into); };
  }

  void digest(std::span<const std::span<const float>> pieces,
              std::span<std::uint64_t> digests) override {
    share(pieces.size(), [&](std::size_t first, std::size_t count) {
      for (std::size_t i = first; i < first + count; ++i)
        digests[i] = hash64(std::as_bytes(pieces[i]));
    });
  }

  const UpdateKernels* update_kernels() override { return &kernels_; }

 private:
  // Calls work(first, count) for parts of so many blocks, on the engine's threads.
  template <typename Work>
  void share(std::size_t blocks, const Work& work) {
    kernels_.host.parallel_for(
        static_cast<std::int64_t>(blocks), [&](std::int64_t first, std::int64_t last) {
          work(static_cast<std::size_t>(first), static_cast<std::size_t>(last - first));
        });
  }

  // Calls work(begin, end) for parts of an array, on the engine's threads.
  template <typename Work>
  void share_elements(std::size_t elements, const Work& work) {
    constexpr auto block = static_cast<std::size_t>(flat_block);
    share((elements + block - 1) / block, [&](std::size_t first, std::size_t count) {
      work(first * block, std::min(elements, (first + count) * block));
    });
  }

  UpdateKernels kernels_;
};

}  // namespace

void Arrays::sum_in_order(std::span<const OrderedSum> sums, int terms) {
  const auto count = static_cast<std::size_t>(terms);
  for (const OrderedSum& sum : sums) {
    const auto term = [&](std::size_t t) {
      return t == 0 ? sum.own.data() : sum.others + (t - 1) * sum.stride;
    };
    for (std::size_t width = 1; width < count && !sum.own.empty(); width *= 2) {
      for (std::size_t left = 0; left + width < count; left += 2 * width)
        add(term(left), term(left + width), sum.own.size());
    }
  }
}

std::unique_ptr<Arrays> host_arrays(HostKernels kernels) {
  if (!kernels.parallel_for)
    kernels.parallel_for = [](std::int64_t count, const auto& work) { work(0, count); };
  return std::make_unique<HostArrays>(std::move(kernels));
}

Result<void> fill(Arrays& arrays, std::span<float> array, const ReadFloats& read) {
  if (array.empty()) return {};
  if (!arrays.on_device()) return read(0, array);
  std::vector<float> values;
  for (const std::span<float> chunk : chunks_of(array, 64 * flat_block)) {
    values.resize(chunk.size());
    TESON_TRY_VOID(read(static_cast<std::size_t>(chunk.data() - array.data()), values));
    arrays.write(values, chunk.data());
  }
  return {};
}

std::uint64_t digest_of(Arrays& arrays, std::span<const float> array) {
  const auto blocks = chunks_of(array, flat_block);
  std::vector<std::uint64_t> digests(blocks.size());
  arrays.digest(blocks, digests);
  return hash64(std::as_bytes(std::span(digests)));
}

}  // namespace teson::train

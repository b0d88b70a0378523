#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <variant>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/flat_layout.h"

// What an optimizer is written in. Each optimizer's file has a loop for host memory, and the same
// arithmetic in the operators of a device.
namespace teson::train {

class ArrayKernels;

/// libtorch's operators on a device's arrays. They are queued on the current stream, round each
/// result to fp32, and throw as Arrays does. A result may take the place of an operand.
class DeviceOperators {
 public:
  enum class Operator : std::uint8_t { add, subtract, multiply, divide };
  /// An array, or one number for all elements. CUDA divides by a number through its reciprocal.
  using Operand = std::variant<const float*, float>;

  virtual ~DeviceOperators() = default;

  virtual void compute(std::span<float> result, const float* left, Operator, Operand right) = 0;
  virtual void square_root(std::span<float> result, const float* values) = 0;
  virtual Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) = 0;
  /// As block_square_sums. The sums may be rounded in another way, but always in the same one.
  virtual void square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                           std::span<double> sums) = 0;

  /// Temporary array 0 or 1. Both have the same size, of at least one block.
  virtual std::span<float> temporary(int number) = 0;
  /// For a temporary array of any size.
  virtual Array allocate_temporary(std::size_t elements) = 0;
  /// Null without train.fused_kernels.
  virtual const ArrayKernels* fused() const = 0;
};

/// A view of an array on a device, with operators that chain.
class DeviceVector {
 public:
  using Operand = DeviceOperators::Operand;

  DeviceVector(DeviceOperators& device, float* data, std::int64_t elements)
      : device_(device), values_(data, static_cast<std::size_t>(elements)) {}

  const float* data() const { return values_.data(); }
  const DeviceVector& set(const float* left, DeviceOperators::Operator how, Operand right) const {
    device_.compute(values_, left, how, right);
    return *this;
  }
  const DeviceVector& set_to_root(const float* values) const {
    device_.square_root(values_, values);
    return *this;
  }
  const DeviceVector& then(DeviceOperators::Operator how, Operand right) const {
    return set(data(), how, right);
  }

 private:
  DeviceOperators& device_;
  std::span<float> values_;
};

/// The kernels for the place where a rank's arrays lie.
struct UpdateKernels {
  /// Divides the blocks among the host's threads. `first` is the index of a part's first block.
  void on_host_threads(
      std::span<const FlatBlock> blocks,
      const std::function<void(std::span<const FlatBlock> part, std::size_t first)>& work) const;

  HostKernels host{};
  DeviceOperators* device = nullptr;  ///< if set, `host` is empty
};

/// Joins neighbouring blocks that are treated alike, up to `elements_max`, for fewer launches.
std::vector<FlatBlock> joined_blocks(std::span<const FlatBlock> blocks, std::int64_t elements_max);

/// For averaged blocks: weights[i] += changes[i] / passes.
void average_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                    const float* changes, float passes, float* weights);

}  // namespace teson::train

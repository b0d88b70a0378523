#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include <ATen/core/Tensor.h>

#include "teson/train/arrays.h"
#include "teson/train/gpu/array_kernels.h"
#include "teson/train/model.h"

namespace teson::engine {

/// The numbers at an address of a device, not copied.
at::Tensor tensor_at(c10::Device device, const void* address, at::IntArrayRef sizes,
                     at::ScalarType dtype = at::kFloat);
/// The memory of a contiguous tensor; empty for an undefined one.
std::span<std::byte> bytes_of(const at::Tensor& tensor);
/// Writes a model's initial values from element `begin` on, but not its gaps, to a flat tensor.
Result<void> copy_initial(const train::Model& model, std::int64_t begin, const at::Tensor& into);

/// train::GpuArrays with the operators of optimizers, which are libtorch's.
std::unique_ptr<train::Arrays> device_arrays(c10::Device device, std::int64_t elements,
                                             const std::optional<train::ArrayKernels>& fused = {});

}  // namespace teson::engine

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include <ATen/core/Tensor.h>

#include "teson/engine/device/array_kernels.h"
#include "teson/train/arrays.h"
#include "teson/train/model.h"

namespace teson::engine {

/// The numbers at an address of a device, not copied.
at::Tensor tensor_at(c10::Device device, const void* address, at::IntArrayRef sizes,
                     at::ScalarType dtype = at::kFloat);
/// The memory of a contiguous tensor; empty for an undefined one.
std::span<std::byte> bytes_of(const at::Tensor& tensor);
/// Writes a model's initial values from element `begin` on, but not its gaps, to a flat tensor.
Result<void> copy_initial(const train::Model& model, std::int64_t begin, const at::Tensor& into);

/// Arrays on a device, worked on by the `fused` kernels, and otherwise by libtorch's operators.
/// Except for Muon, those compute in one fixed workspace, whose size follows from the model's
/// `elements` (plan/device_buffers.h).
std::unique_ptr<train::Arrays> device_arrays(c10::Device device, std::int64_t elements,
                                             const std::optional<ArrayKernels>& fused = {});

}  // namespace teson::engine

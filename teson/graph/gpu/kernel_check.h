#pragma once

#include <exception>
#include <string_view>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/cuda/kernel_module.h"
#include "teson/graph/first_line.h"

namespace teson::graph::gpu {

/// Compares a kernel's flat result on the device with the host's. All NaNs count as equal, since
/// IEEE 754 does not fix their bits.
Result<void> expect_same_bits(std::string_view kernel, const at::Tensor& found,
                              const at::Tensor& expected);

/// Returns the Result of `load`, which compiles and checks kernels. Any failure is cuda::unusable,
/// except that a lack of memory is thrown.
template <typename Load>
auto try_kernels(const Load& load) -> decltype(load()) {
  try {
    return load().map_error([](const Error& error) { return cuda::unusable(error.message); });
  } catch (const c10::OutOfMemoryError&) {
    throw;
  } catch (const std::exception& error) {
    return fail(cuda::unusable(first_line(error)));
  }
}

}  // namespace teson::graph::gpu

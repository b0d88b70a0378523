#pragma once

#include <exception>
#include <stdexcept>
#include <string_view>

#include "teson/base/error.h"

namespace teson::engine {

/// "forward pass: " and the first line of what libtorch says; and what helps, where a device's
/// memory is too small.
Failure from_torch(std::string_view what, const std::exception& error);

/// Calls `work` for the arrays of the trainer. An exception of libtorch carries a page of calls.
template <typename Work>
auto in_few_words(const Work& work) {
  try {
    return work();
  } catch (const std::exception& error) {
    throw std::runtime_error(from_torch("arrays of the trainer", error).value().message);
  }
}

}  // namespace teson::engine

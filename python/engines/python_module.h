#pragma once

#include <cstdint>
#include <string>

#define TESON_EXPORT extern "C" [[gnu::visibility("default")]]

/// One pass, as ctypes sees it.
struct TesonPass {
  const std::int64_t* tokens;     ///< [rows, width]; null: Python makes the batch
  const std::int64_t* positions;  ///< [rows, width], or null
  std::int64_t rows, width;
  std::int64_t step;
  std::int32_t lane, microbatch;
  std::uint32_t seed;  ///< for random numbers
  float* gradient;     ///< to be added to; null: the loss alone, in evaluation mode
  float loss;          ///< the answer: the sum over all targets
  double targets;      ///< the answer: how many these are
  std::uint8_t* used;  ///< the answer: Engine::used
};

/// Python's half. Each function returns whether it succeeded, and gives texts, also an error's
/// words, to teson_answer.
struct TesonModule {
  /// Makes the module. Takes its part of the configuration, answers the layout, both as JSON.
  bool (*build)(const char* settings);
  /// Moves the module's parameters to where they belong in `weights`; answers what its arithmetic
  /// depends on.
  bool (*place)(float* weights, const std::int64_t* offsets, std::int64_t elements);
  bool (*run)(TesonPass* pass);
  /// Engine::orthogonalize.
  bool (*orthogonalize)(float* matrix, std::int64_t rows, std::int64_t columns);
};

namespace teson::python {

/// The text that Python or this library gave last. One thread uses it at a time.
std::string& answer();

}  // namespace teson::python

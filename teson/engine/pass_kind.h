#pragma once

#include <cstdint>

namespace teson::engine {

/// Which of a model's graphs runs.
enum class PassKind : std::uint8_t {
  evaluation,
  training,       ///< forward and backward, or what a stage_forward has left of them
  stage_forward,  ///< see train::Engine::forward
};

}  // namespace teson::engine

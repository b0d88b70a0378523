#pragma once

#include <cstddef>
#include <cstdint>

namespace teson::graph {

/// The id of a value or a node, as an index into a vector.
inline std::size_t index(std::int32_t id) {
  return static_cast<std::size_t>(id);
}

}  // namespace teson::graph

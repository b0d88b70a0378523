#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"

namespace teson::data {

/// A mixture's draws go in blocks of this size: see Sampler.
inline constexpr std::uint64_t block_draws = 1 << 16;

/// What an earlier run has drawn, as an entry of data.drawn records it:
/// "DRAWS SEED NEXT_BATCH NAME:PLACES NAME:PLACES ...", in decimal.
struct Stage {
  struct Part {
    std::uint64_t name = 0;    ///< equal for parts with the same samples in the same order
    std::uint64_t places = 0;  ///< in a block of draws
  };

  /// `invalid` for anything that `text` does not write.
  static Result<Stage> parse(std::string_view text);
  std::string text() const;

  std::uint64_t draws = 0;
  std::uint64_t seed = 0;
  /// The global batch, counted from 0, with which the following stage begins.
  std::uint64_t next_batch = 0;
  std::vector<Part> parts;
};

/// The numbers of a part's draws that earlier stages have left, in ascending order. A stage that
/// ends within a block has taken scattered numbers of that block.
class Undrawn {
 public:
  Undrawn() = default;
  Undrawn(std::span<const Stage> stages, std::uint64_t name);

  std::uint64_t operator[](std::uint64_t index) const;

 private:
  /// Removes the indices below `whole`, and each `whole + i` for which `is_taken[i]`.
  void take(std::uint64_t whole, const std::vector<bool>& is_taken);

  std::vector<std::uint64_t> scattered_;
  std::uint64_t next_ = 0;  ///< This number and all after it are left too.
};

}  // namespace teson::data

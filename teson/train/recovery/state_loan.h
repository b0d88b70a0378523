#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "teson/checkpoint/checkpoint.h"

namespace teson::train {

/// Lets the checkpoint writer read arrays of the live state while training goes on. The arrays
/// outlive the write, and must not change until they are read or recalled. One thread owns the
/// loan, and others may read.
class StateLoan {
 public:
  StateLoan();

  /// Calls `read`, which takes `bytes` of the state, unless the loan has been recalled.
  using Access =
      std::function<Result<void>(std::uint64_t bytes, const std::function<void()>& read)>;
  /// Lends so many bytes, each to be read once. `if_recalled` is the error of a later access.
  Access grant(std::uint64_t bytes, std::string if_recalled);
  /// A source for the concatenation of `parts` in host memory, which then need no staging copy.
  checkpoint::Source lend(std::vector<std::span<const std::byte>> parts);
  std::uint64_t unread_bytes() const;
  /// After this the arrays may change, and any further read fails. It never waits for the disk.
  void recall();

 private:
  struct Shared;
  std::shared_ptr<Shared> shared_;
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "teson/checkpoint/checkpoint.h"

namespace teson::train {

/// Lets the checkpoint writer read arrays of the live state in host memory, so that a checkpoint
/// needs no staging copy. The arrays outlive the write, and must not change until they are read
/// or recalled. One thread owns the loan, and another may read its sources.
class StateLoan {
 public:
  StateLoan();

  /// A source for the concatenation of `parts`. Each byte is to be read once.
  checkpoint::Source lend(std::vector<std::span<const std::byte>> parts);
  std::uint64_t unread_bytes() const;
  /// After this the arrays may change, and any further read fails. It never waits for the disk.
  void recall();

 private:
  struct Shared;
  std::shared_ptr<Shared> shared_;
};

}  // namespace teson::train

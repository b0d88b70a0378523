#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "teson/base/error.h"
#include "teson/net/cipher.h"
#include "teson/train/group.h"
#include "teson/train/script/script.h"

namespace teson::train {

/// Values may be large, so the script and the log share them.
using SharedValues = std::shared_ptr<const Values>;

inline SharedValues share(Values values) {
  return std::make_shared<const Values>(std::move(values));
}

/// The rounds since the last step or the start. They need no vote: a round is over for a worker
/// once it has all values, and one that a failure has left behind replays what others have logged.
class RoundLog {
 public:
  struct Entry {
    std::uint64_t claims = 0;  ///< their digest
    SharedValues values;
  };

  /// Forgets all. `passed` rounds lie behind this worker, and behind all others too.
  void reset(std::uint64_t passed);
  std::uint64_t passed() const { return passed_; }
  /// The worker's next round, if that is in the log; else null.
  const Entry* next() const;
  void skip() { ++passed_; }
  /// Logs the worker's next round, and passes it.
  void add(Entry entry);

  /// A collective of workers at the same step: all get the rounds that any of them has.
  Result<void> reconcile(const Group& group, comm::Communicator& column, const net::Cipher& cipher,
                         const OnProgress& on_progress);

 private:
  std::uint64_t first_ = 0, passed_ = 0;
  std::vector<Entry> entries_;
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"

namespace teson::checkpoint {

/// How one background write ended.
struct Outcome {
  Id id;
  /// The published folder, or why there is none.
  Result<std::filesystem::path> written;
  /// The removal of old ones that follows a successful write.
  Result<void> tidied;
  /// Old ones that had to go before the write, for want of room.
  std::vector<std::filesystem::path> removed_early;
  double seconds = 0.0;
};

/// Writes checkpoints beside training: start() takes a copy of the state and returns; a thread of
/// its own writes, publishes and removes old ones; those first where room is short. At most one
/// write is in flight. The memory of the copy stays for the next one: the step loop waits while a
/// state is copied, and longer where the system has to find pages for it.
///
/// Threads: start and wait from any one owner. The callback runs on the writer's thread,
/// outside any lock; it may call is_free(), nothing else of this object. The destructor finishes
/// the write in flight.
class AsyncWriter {
 public:
  using Callback = std::function<void(const Outcome&)>;
  using Annotate = std::function<void(Meta&)>;

  /// `store` outlives the writer. `keep`: how many complete checkpoints stay (at least 1).
  /// `callback` may be empty. `team`: the writers that write each checkpoint together, all of them
  /// from the same start(); rank 0 removes old ones, and its callback tells of them.
  /// `annotate` may add counters to rank 0's meta, on the writer's thread.
  AsyncWriter(const Store& store, std::size_t keep, Callback callback = {}, WriteTeam team = {},
              Annotate annotate = {});
  AsyncWriter(const AsyncWriter&) = delete;
  AsyncWriter& operator=(const AsyncWriter&) = delete;
  ~AsyncWriter();

  /// Begins. `overloaded` while the previous write is in flight: skip this one or wait().
  Result<void> start(Meta meta, StateCopy state);
  /// The last copy without its sections, to make the next one in. Empty while a write is in flight.
  StateCopy take_memory();
  /// What start would say now: ask before the state is copied.
  Result<void> is_free() const;
  /// Until nothing is in flight; `timed_out` after `timeout`.
  Result<void> wait(std::optional<Duration> timeout = {});
  /// The latest outcome; nothing before the first.
  std::optional<Outcome> last() const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace teson::checkpoint

#pragma once

#include <atomic>
#include <cstddef>
#include <memory>
#include <optional>

#include "teson/base/thread.h"
#include "teson/comm/communicator.h"
#include "teson/profile/scope.h"

namespace teson::comm {

/// The end of an operation, waited for by callers and set once by whoever runs it.
struct Work::State {
  mutable Mutex mutex;
  mutable Condition ended;
  std::optional<Result<void>> result;
  std::shared_ptr<std::atomic<std::size_t>>
      unfinished;         ///< counts one less when this ends; may be null
  const char* name = "";  ///< for profiles
  profile::Scope in_flight;

  /// The first result stays.
  void finish(Result<void> outcome);
};

/// A Work that has already ended.
Work ended_work(Result<void> outcome);

}  // namespace teson::comm

#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/actor/call.h"
#include "teson/base/error.h"

namespace teson::actor {

/// One value out of the replies of all ranks:
///
///     TESON_TRY(const auto samples, workers.reduce<&Worker::samples>(actor::Sum{}));
///     TESON_TRY_VOID(workers.reduce<&Worker::flush>(actor::Count{}));           // a barrier
///
/// If one rank fails there is no value, and the error names every rank that failed.

/// Adds with +, in the order of the ranks: a floating-point sum has the same bits whichever rank
/// was faster.
struct Sum {
  template <typename R>
  R operator()(std::vector<Result<R>> replies) const {
    R sum = std::move(*replies.front());
    for (std::size_t rank = 1; rank < replies.size(); ++rank)
      sum = static_cast<R>(std::move(sum) + std::move(*replies[rank]));
    return sum;
  }
};

/// How many ranks have answered: all of them.
struct Count {
  template <typename R>
  std::size_t operator()(const std::vector<Result<R>>& replies) const {
    return replies.size();
  }
};

namespace detail {

/// "2 of 4 ranks failed: rank 1: …; rank 3: …", of the kind of the first. Nothing if none has.
template <typename R>
std::optional<Error> failure_of(const std::vector<Result<R>>& replies) {
  std::optional<Error> failure;
  std::size_t failed = 0;
  for (std::size_t rank = 0; rank < replies.size(); ++rank) {
    if (replies[rank]) continue;
    const Error& error = replies[rank].error();
    if (!failure) failure = Error{error.kind, ""};
    failure->message +=
        (failed++ == 0 ? " rank " : "; rank ") + std::to_string(rank) + ": " + error.describe();
  }
  if (failure) {
    failure->message = std::to_string(failed) + " of " + std::to_string(replies.size()) +
                       " ranks failed:" + failure->message;
  }
  return failure;
}

template <typename R, typename Operation>
auto reduce(std::vector<Result<R>> replies, const Operation& operation)
    -> Result<decltype(operation(std::move(replies)))> {
  if (auto failure = failure_of(replies)) return Failure(std::move(*failure));
  return operation(std::move(replies));
}

}  // namespace detail
}  // namespace teson::actor

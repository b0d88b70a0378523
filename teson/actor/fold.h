#pragma once

// These operations make ActorMesh::reduce return a Reduced. A custom one has the same members:
// `Value<R>` is the result for replies of type R, `first(reply)` starts it, and
// `next(value, reply)` adds to it. They run on the caller's thread, in rank order.

#include <cstddef>
#include <functional>
#include <type_traits>
#include <utility>
#include <variant>
#include <vector>

#include "teson/base/error.h"

namespace teson::actor {

template <typename Value>
struct Reduced {
  Value value;
  std::vector<std::size_t> ranks;  ///< that contributed, ascending
};

namespace detail {

/// A base for operations whose result has the type of a reply.
struct ReplyTyped {
  template <typename R>
  using Value = R;
  template <typename R>
  R first(R reply) const {
    return reply;
  }
};

/// Returns std::monostate for an endpoint without a result.
template <typename R>
auto take_value(Result<R>& reply) {
  if constexpr (std::is_void_v<R>) {
    return std::monostate();
  } else {
    return std::move(*reply);
  }
}

/// Turns an operation into a function of all replies.
template <typename Operation>
struct InRankOrder {
  template <typename R>
  auto operator()(std::vector<Result<R>> replies) const {
    using Value = typename Operation::template Value<decltype(detail::take_value(replies[0]))>;
    Reduced<Value> reduced{static_cast<Value>(operation.first(detail::take_value(replies[0]))),
                           {0}};
    for (std::size_t rank = 1; rank < replies.size(); ++rank) {
      operation.next(reduced.value, detail::take_value(replies[rank]));
      reduced.ranks.push_back(rank);
    }
    return reduced;
  }
  const Operation& operation;
};

}  // namespace detail

/// Takes the smallest reply. NaN propagates.
struct Min : detail::ReplyTyped {
  template <typename R>
  void next(R& value, R reply) const {
    if (reply < value || !std::equal_to<>()(reply, reply)) value = std::move(reply);
  }
};

/// Takes the largest reply. NaN propagates.
struct Max : detail::ReplyTyped {
  template <typename R>
  void next(R& value, R reply) const {
    if (value < reply || !std::equal_to<>()(reply, reply)) value = std::move(reply);
  }
};

/// Collects all replies.
struct Gather {
  template <typename R>
  using Value = std::vector<R>;
  template <typename R>
  Value<R> first(R reply) const {
    Value<R> value;
    value.push_back(std::move(reply));
    return value;
  }
  template <typename R>
  void next(Value<R>& value, R reply) const {
    value.push_back(std::move(reply));
  }
};

/// Takes the first value to arrive, without waiting for the rest. It fails only if all ranks do.
struct First {};

/// Computes `value = function(value, reply)`, starting from `initial`.
template <typename Initial, typename Function>
struct Fold {
  template <typename R>
  using Value = Initial;
  template <typename R>
  Initial first(R reply) const {
    return function(initial, std::move(reply));
  }
  template <typename R>
  void next(Initial& value, R reply) const {
    value = function(std::move(value), std::move(reply));
  }

  Initial initial;
  Function function;
};
template <typename Initial, typename Function>
Fold(Initial, Function) -> Fold<Initial, Function>;

/// These replace actor::Sum and actor::Count where TESON_REDUCE_WITH_RANKS is defined.
namespace with_ranks {

/// Adds the replies. Integers wrap around.
struct Sum : detail::ReplyTyped {
  template <typename R>
  void next(R& value, R reply) const {
    if constexpr (std::is_integral_v<R> && std::is_signed_v<R>) {
      (void)__builtin_add_overflow(value, reply, &value);
    } else {
      value = std::move(value) + std::move(reply);
    }
  }
};

struct Count {
  template <typename R>
  using Value = std::size_t;
  template <typename R>
  std::size_t first(const R&) const {
    return 1;
  }
  template <typename R>
  void next(std::size_t& value, const R&) const {
    ++value;
  }
};

}  // namespace with_ranks
}  // namespace teson::actor

#pragma once

#include <algorithm>
#include <cstddef>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/net/codec.h"

namespace teson::train {

/// Whether an error of this kind comes from a peer or from the end of an epoch, not from this rank.
inline bool is_interruption(ErrorKind kind) {
  return kind == ErrorKind::aborted || kind == ErrorKind::disconnected;
}

/// A collective: everybody's value, by rank.
template <typename T>
Result<std::vector<T>> gather_values(comm::Communicator& ranks, const T& own) {
  std::vector<T> all(static_cast<std::size_t>(ranks.size()), own);
  TESON_TRY_VOID(
      ranks.all_gather(std::as_bytes(std::span(&own, 1)), std::as_writable_bytes(std::span(all)))
          .wait());
  return all;
}

/// The same for texts of any length. Calls `on_progress`, if set, after every few megabytes.
Result<std::vector<std::string>> gather_texts(comm::Communicator& ranks, std::string own,
                                              const std::function<void()>& on_progress = {});

/// The ranks of one replica group, as one of them sees it. They share the optimizer's state and
/// take every decision together; rank 0, the leader, speaks for them in the quorum. They live and
/// die together: after an error of any call here the process ends.
///
/// All ranks make the same calls in the same order, from one thread. Each blocks until the others
/// have come, or one of them is gone. A group of one rank never waits.
class Group {
 public:
  /// `ranks`: among the ranks of this group, for the life of their processes. Null: one rank.
  explicit Group(std::unique_ptr<comm::Communicator> ranks = nullptr) : ranks_(std::move(ranks)) {}

  int rank() const { return ranks_ ? ranks_->rank() : 0; }
  int size() const { return ranks_ ? ranks_->size() : 1; }
  bool leads() const { return rank() == 0; }

  /// Well if `own` is on all ranks; otherwise the same error on all: the first that ends a rank,
  /// else the first.
  Result<void> agree(Result<void> own) const;

  /// The same for a result with a value, which stays this rank's own.
  template <typename T>
  Result<T> agree_on(Result<T> own) const {
    TESON_TRY_VOID(agree(own ? Result<void>() : Failure(own.error())));
    return own;
  }

  /// Everybody's text by rank, or else the error that `agree` gives, in one exchange.
  Result<std::vector<std::string>> gather_agreed(Result<std::string> own) const;

  /// The leader's value on every rank; `own` counts at the leader only.
  template <typename T>
  Result<T> from_leader(Result<T> own) const {
    if (size() == 1) return own;
    std::string bytes = leads() ? net::encode(own) : std::string();
    TESON_TRY_VOID(broadcast(bytes));
    TESON_TRY(auto value, net::decode<Result<T>>(bytes));
    return value;
  }

  /// A collective of all groups that `column` connects: the value of each one's leader.
  template <typename T>
  Result<std::vector<T>> from_leaders(comm::Communicator& column, const T& own) const {
    return from_leader(leads() ? gather_values(column, own) : std::vector<T>());
  }
  Result<std::vector<std::string>> texts_from_leaders(
      comm::Communicator& column, std::string own,
      const std::function<void()>& on_progress = {}) const {
    return from_leader(leads() ? train::gather_texts(column, std::move(own), on_progress)
                               : std::vector<std::string>());
  }

  /// Everybody's value, by rank.
  template <typename T>
  Result<std::vector<T>> all_gather(const T& own) const {
    return size() == 1 ? std::vector<T>(1, own) : gather_values(*ranks_, own);
  }

  /// The same for texts of any length.
  Result<std::vector<std::string>> gather_texts(std::string own) const;

  /// Communicator::all_gather_shares. `cuts`: shares in elements.
  template <typename T>
  Result<void> all_gather_shares(std::span<T> data, std::span<const std::size_t> cuts) const {
    if (size() == 1) return {};
    std::vector<std::size_t> bytes(cuts.begin(), cuts.end());
    for (std::size_t& cut : bytes)
      cut *= sizeof(T);
    return ranks_->all_gather_shares(std::as_writable_bytes(data), bytes).wait();
  }

  /// Everybody's values in a row, where rank r has [cuts[r], cuts[r + 1]).
  template <typename T>
  Result<std::vector<T>> concatenate(const std::vector<T>& own,
                                     const std::vector<std::size_t>& cuts) const {
    std::vector<T> all(cuts.back());
    std::ranges::copy(own, all.data() + cuts[static_cast<std::size_t>(rank())]);
    TESON_TRY_VOID(all_gather_shares(std::span(all), cuts));
    return all;
  }
  /// The same where all have equally many.
  template <typename T>
  Result<std::vector<T>> concatenate(const std::vector<T>& own) const {
    std::vector<std::size_t> cuts{0};
    for (int other = 0; other < size(); ++other)
      cuts.push_back(cuts.back() + own.size());
    return concatenate(own, cuts);
  }

  /// Of several ranks: for operations that are waited for later.
  comm::Communicator& ranks() const { return *ranks_; }

 private:
  Result<void> broadcast(std::string& text) const;
  std::unique_ptr<comm::Communicator> ranks_;
};

}  // namespace teson::train

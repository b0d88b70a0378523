#include "teson/train/state_transfer.h"

#include <algorithm>
#include <deque>
#include <utility>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"

namespace teson::train {
namespace {

// Shares begin at multiples of this many floats.
constexpr std::size_t share_alignment = 1024;
// What is sent at once: even a slow connection carries it within a second.
constexpr std::size_t piece_elements = std::size_t{1} << 20;
constexpr std::size_t transfers_max = 256;
constexpr std::uint32_t header_tag = 1;
constexpr std::uint32_t array_tag = 2;
constexpr std::uint32_t missed_tag = 3;

struct Header {
  std::int64_t step;
  std::uint64_t chain;
  std::int64_t tokens;
  std::int64_t updates;
  std::int64_t skipped_in_a_row;
  std::uint64_t digest;  // of the donor's shares of all arrays, one after the other
};

std::span<float> share_of(std::span<float> array, std::size_t donor, std::size_t donors) {
  const std::size_t blocks = (array.size() + share_alignment - 1) / share_alignment;
  const std::size_t first = std::min(array.size(), blocks * donor / donors * share_alignment);
  const std::size_t last = std::min(array.size(), blocks * (donor + 1) / donors * share_alignment);
  return array.subspan(first, last - first);
}

// A donor's share of all arrays, in the order of sending.
std::vector<std::span<float>> pieces_of(const std::vector<HostCopy>& arrays, std::size_t donor,
                                        std::size_t donors) {
  std::vector<std::span<float>> pieces;
  for (const HostCopy& array : arrays) {
    for (auto rest = share_of(array.floats(), donor, donors); !rest.empty();) {
      pieces.push_back(rest.first(std::min(rest.size(), piece_elements)));
      rest = rest.subspan(pieces.back().size());
    }
  }
  return pieces;
}

std::uint64_t digest_of(const std::vector<std::span<float>>& pieces,
                        const std::function<void()>& on_progress) {
  std::uint64_t digest = 0;
  for (const auto piece : pieces) {
    digest = hash64(std::as_bytes(piece), digest);
    on_progress();
  }
  return digest;
}

// Transfers under way, of which the oldest is waited for when they are too many.
class Transfers {
 public:
  explicit Transfers(const std::function<void()>& on_progress) : on_progress_(on_progress) {}

  void add(comm::Work work) {
    works_.push_back(std::move(work));
    if (works_.size() > transfers_max) wait_oldest();
  }
  Result<void> wait_all() {
    while (!works_.empty())
      wait_oldest();
    return outcome_;
  }

 private:
  void wait_oldest() {
    if (auto result = works_.front().wait(); !result && outcome_) outcome_ = std::move(result);
    works_.pop_front();
    on_progress_();
  }

  const std::function<void()>& on_progress_;
  std::deque<comm::Work> works_;
  Result<void> outcome_;
};

Result<void> send_shares(comm::Communicator& communicator, std::size_t donor, std::size_t donors,
                         const std::vector<int>& learners, const TrainingState& state,
                         const std::vector<HostCopy>& arrays,
                         const std::function<void()>& on_progress) {
  for (const HostCopy& array : arrays) {
    array.load();
    on_progress();
  }
  const auto pieces = pieces_of(arrays, donor, donors);
  const Header header{state.step,
                      state.chain,
                      state.tokens,
                      state.updates,
                      state.skipped_in_a_row,
                      digest_of(pieces, on_progress)};
  Transfers transfers(on_progress);
  for (const int learner : learners)
    transfers.add(communicator.send(std::as_bytes(std::span(&header, 1)), learner, header_tag));
  const auto missed = std::as_bytes(std::span(state.missed_updates));
  if (donor == 0 && !missed.empty()) {
    for (const int learner : learners)
      transfers.add(communicator.send(missed, learner, missed_tag));
  }
  for (const auto piece : pieces) {
    for (const int learner : learners)
      transfers.add(communicator.send(std::as_bytes(piece), learner, array_tag));
  }
  return transfers.wait_all();
}

Result<void> receive_shares(comm::Communicator& communicator, const std::vector<int>& donors,
                            TrainingState& state, const std::vector<HostCopy>& arrays,
                            const std::function<void()>& on_progress) {
  std::vector<Header> headers(donors.size());
  std::vector<std::vector<std::span<float>>> pieces;
  Transfers transfers(on_progress);
  std::size_t rounds = 0;
  for (std::size_t donor = 0; donor < donors.size(); ++donor) {
    transfers.add(communicator.recv(std::as_writable_bytes(std::span(&headers[donor], 1)),
                                    donors[donor], header_tag));
    pieces.push_back(pieces_of(arrays, donor, donors.size()));
    rounds = std::max(rounds, pieces.back().size());
  }
  // The next vote compares these, as part of the state's digest.
  const auto missed = std::as_writable_bytes(std::span(state.missed_updates));
  if (!missed.empty()) transfers.add(communicator.recv(missed, donors.front(), missed_tag));
  for (std::size_t round = 0; round < rounds; ++round) {
    for (std::size_t donor = 0; donor < donors.size(); ++donor) {
      if (round >= pieces[donor].size()) continue;
      transfers.add(communicator.recv(std::as_writable_bytes(pieces[donor][round]), donors[donor],
                                      array_tag));
    }
  }
  TESON_TRY_VOID(transfers.wait_all());
  for (std::size_t donor = 0; donor < donors.size(); ++donor) {
    if (headers[donor].step != headers[0].step || headers[donor].chain != headers[0].chain) {
      return fail(ErrorKind::failed,
                  fmt::format("donors differ: rank {} is at step {} (chain {:016x}), rank {} at "
                              "step {} (chain {:016x})",
                              donors[0], headers[0].step, headers[0].chain, donors[donor],
                              headers[donor].step, headers[donor].chain));
    }
    if (digest_of(pieces[donor], on_progress) != headers[donor].digest) {
      return fail(ErrorKind::failed,
                  fmt::format("the state from rank {} was damaged on the way", donors[donor]));
    }
  }
  for (const HostCopy& array : arrays) {
    array.store();
    on_progress();
  }
  state.step = headers[0].step;
  state.chain = headers[0].chain;
  state.tokens = headers[0].tokens;
  state.updates = headers[0].updates;
  state.skipped_in_a_row = headers[0].skipped_in_a_row;
  return {};
}

}  // namespace

Result<void> transfer_state(comm::Communicator& communicator, const std::vector<int>& donors,
                            const std::vector<int>& learners, Arrays& arrays, TrainingState& state,
                            const std::function<void()>& on_progress) {
  TESON_CHECK(!donors.empty());
  const auto donor = std::find(donors.begin(), donors.end(), communicator.rank());
  const bool learns =
      std::find(learners.begin(), learners.end(), communicator.rank()) != learners.end();
  if (donor == donors.end() && !learns) return {};
  std::vector<HostCopy> copies;
  for (const auto& array : state.arrays)
    copies.emplace_back(arrays, array.data(), array.size());
  if (learns) return receive_shares(communicator, donors, state, copies, on_progress);
  return send_shares(communicator, static_cast<std::size_t>(donor - donors.begin()), donors.size(),
                     learners, state, copies, on_progress);
}

}  // namespace teson::train

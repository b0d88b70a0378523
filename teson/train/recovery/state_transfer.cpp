#include "teson/train/recovery/state_transfer.h"

#include <algorithm>
#include <deque>
#include <utility>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"
#include "teson/base/random.h"

namespace teson::train {
namespace {

// Shares begin at multiples of this many floats.
constexpr std::size_t share_alignment = 1024;
// What is sent at once: even a slow connection carries it within a second.
constexpr std::size_t piece_elements = std::size_t{1} << 20;
constexpr std::size_t device_piece_elements = 8 * piece_elements;
constexpr const char* exchange_name = "teson::state_transfer";
constexpr std::size_t transfers_max = 256;
constexpr std::uint32_t header_tag = 1;
constexpr std::uint32_t array_tag = 2;
constexpr std::uint32_t missed_tag = 3;

struct Header {
  StateCounters counters;
  std::uint64_t digest;  // of the donor's shares of all arrays, one after the other
};

std::span<float> share_of(std::span<float> array, std::size_t donor, std::size_t donors) {
  const std::size_t blocks = ceil_div(array.size(), share_alignment);
  const std::size_t first = std::min(array.size(), blocks * donor / donors * share_alignment);
  const std::size_t last = std::min(array.size(), blocks * (donor + 1) / donors * share_alignment);
  return array.subspan(first, last - first);
}

using Pieces = std::vector<std::span<float>>;

// A donor's share of all arrays, in the order of sending.
Pieces pieces_of(const TrainingState& state, const Arrays& arrays, std::size_t donor,
                 std::size_t donors) {
  const std::size_t at_once = arrays.on_device() ? device_piece_elements : piece_elements;
  Pieces pieces;
  for (const std::span<float> array : state.arrays) {
    for (const std::span<float> piece : chunks_of(share_of(array, donor, donors), at_once))
      pieces.push_back(piece);
  }
  return pieces;
}

std::uint64_t digest_pieces(Arrays& arrays, const Pieces& pieces,
                            const std::function<void()>& on_progress) {
  std::uint64_t digest = 0;
  for (const auto piece : pieces) {
    digest = mix({digest, digest_of(arrays, piece)});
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

// `transfers`: the small messages that are under way already.
Result<void> move_pieces(const Column& column, const Arrays& arrays,
                         const std::vector<Exchange>& rounds, Transfers& transfers,
                         const std::function<void()>& on_progress) {
  comm::Communicator& communicator = *column.communicator;
  if (column.transport && arrays.on_device()) {
    TESON_TRY_VOID(transfers.wait_all());
    for (const Exchange& round : rounds) {
      TESON_TRY_VOID(column.transport->run(round));
      TESON_TRY_VOID(column.transport->wait());
      on_progress();
    }
    return confirm_delivery(communicator, *column.transport);
  }
  for (const Exchange& round : rounds) {
    for (const auto& [data, peer] : round.sends)
      transfers.add(communicator.send(std::as_bytes(data), peer, array_tag));
    for (const auto& [data, peer] : round.receives)
      transfers.add(communicator.recv(std::as_writable_bytes(data), peer, array_tag));
  }
  return transfers.wait_all();
}

Result<void> send_shares(const Column& column, std::size_t donor, std::size_t donors,
                         const std::vector<int>& learners, const TrainingState& state,
                         Arrays& arrays, const std::function<void()>& on_progress) {
  comm::Communicator& communicator = *column.communicator;
  const auto pieces = pieces_of(state, arrays, donor, donors);
  const Header header{static_cast<const StateCounters&>(state),
                      digest_pieces(arrays, pieces, on_progress)};
  Transfers transfers(on_progress);
  for (const int learner : learners)
    transfers.add(communicator.send(std::as_bytes(std::span(&header, 1)), learner, header_tag));
  const auto missed = std::as_bytes(std::span(state.missed_updates));
  if (donor == 0 && !missed.empty()) {
    for (const int learner : learners)
      transfers.add(communicator.send(missed, learner, missed_tag));
  }
  std::vector<Exchange> rounds(pieces.size(), {.name = exchange_name});
  for (std::size_t round = 0; round < rounds.size(); ++round) {
    for (const int learner : learners)
      rounds[round].send(pieces[round], learner);
  }
  return move_pieces(column, arrays, rounds, transfers, on_progress);
}

Result<void> receive_shares(const Column& column, const std::vector<int>& donors,
                            TrainingState& state, Arrays& arrays,
                            const std::function<void()>& on_progress) {
  comm::Communicator& communicator = *column.communicator;
  std::vector<Header> headers(donors.size());
  std::vector<Pieces> pieces;
  Transfers transfers(on_progress);
  std::vector<Exchange> rounds;
  for (std::size_t donor = 0; donor < donors.size(); ++donor) {
    transfers.add(communicator.recv(std::as_writable_bytes(std::span(&headers[donor], 1)),
                                    donors[donor], header_tag));
    pieces.push_back(pieces_of(state, arrays, donor, donors.size()));
    rounds.resize(std::max(rounds.size(), pieces.back().size()), {.name = exchange_name});
    for (std::size_t round = 0; round < pieces.back().size(); ++round)
      rounds[round].receive(pieces.back()[round], donors[donor]);
  }
  // The next vote compares these, as part of the state's digest.
  const auto missed = std::as_writable_bytes(std::span(state.missed_updates));
  if (!missed.empty()) transfers.add(communicator.recv(missed, donors.front(), missed_tag));
  TESON_TRY_VOID(move_pieces(column, arrays, rounds, transfers, on_progress));
  const StateCounters& first = headers[0].counters;
  for (std::size_t donor = 0; donor < donors.size(); ++donor) {
    const StateCounters& other = headers[donor].counters;
    if (other.step != first.step || other.chain != first.chain) {
      return fail(ErrorKind::failed,
                  "donors differ: rank {} is at step {} (chain {:016x}), rank {} at "
                  "step {} (chain {:016x})",
                  donors[0], first.step, first.chain, donors[donor], other.step, other.chain);
    }
    if (digest_pieces(arrays, pieces[donor], on_progress) != headers[donor].digest) {
      return fail(ErrorKind::failed, "the state from rank {} was damaged on the way",
                  donors[donor]);
    }
  }
  static_cast<StateCounters&>(state) = first;
  return {};
}

}  // namespace

Result<void> transfer_state(const Column& column, const std::vector<int>& donors,
                            const std::vector<int>& learners, Arrays& arrays, TrainingState& state,
                            const std::function<void()>& on_progress) {
  TESON_CHECK(!donors.empty());
  const auto donor = std::ranges::find(donors, column.communicator->rank());
  if (donor == donors.end()) return receive_shares(column, donors, state, arrays, on_progress);
  return send_shares(column, static_cast<std::size_t>(donor - donors.begin()), donors.size(),
                     learners, state, arrays, on_progress);
}

}  // namespace teson::train

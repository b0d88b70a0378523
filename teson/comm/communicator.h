#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/lane_tree.h"
#include "teson/base/thread.h"

namespace teson::comm {

class CommandQueue;
class Operation;
struct Command;
struct EngineOptions;
struct ReduceJob;
struct Staging;

/// One asynchronous operation. A cheap handle; copies mean the same operation. Threads: any.
class Work {
 public:
  struct State;
  explicit Work(std::shared_ptr<State> state) : state_(std::move(state)) {}
  /// Blocks until the operation ended: done, failed (disconnected: a peer is gone), or aborted.
  /// Never longer than that.
  Result<void> wait() const;
  bool done() const;

 private:
  std::shared_ptr<State> state_;
};

/// The sum, along the lane tree, of buffers that different ranks hold for different nodes of it.
/// Every rank describes the same `held` and `finals`; only the pointers are its own. All pointers
/// stay valid until the Work has ended.
struct ReduceParts {
  std::size_t elements = 0;  ///< floats in each buffer
  /// The unit of reduction: tile j covers [j·tile_elements, (j+1)·tile_elements).
  std::size_t tile_elements = 0;
  int lanes = 0;  ///< leaves of the tree
  /// Per rank: the nodes it holds, disjoint over all ranks. Lanes that nobody holds are absent and
  /// skipped by the sum.
  std::vector<std::vector<TreeNode>> held;
  /// The buffers of held[own rank], in its order. Not changed.
  std::vector<const float*> own_parts;
  /// Per rank and tile: 1 where that rank's `out` already holds the final tile. A tile that is
  /// final anywhere is sent from the lowest such rank and not summed again. Empty: none is final
  /// anywhere.
  std::vector<std::vector<std::uint8_t>> finals;
  float* out = nullptr;  ///< overlaps none of own_parts; a group of one may add up in its only part
  /// XXH3 of each final tile's bytes, filled as tiles become final; already final ones are filled
  /// by the caller. Size: tiles.
  std::uint64_t* tile_digests = nullptr;
  /// Called on the communicator's thread as each tile of `out` becomes final here. May be empty.
  /// Must be quick.
  std::function<void(std::size_t tile)> on_final;
  /// All tiles in the order in which they are reduced, the same on every rank. Empty: ascending.
  std::vector<std::size_t> order;
  /// How many tiles of that order are complete in own_parts. The caller may go on writing the
  /// others, and calls Communicator::wake after raising the count. Null: all are complete.
  const std::atomic<std::size_t>* released = nullptr;
};

/// Collectives among the ranks of one epoch. Operations start at once and run on the communicator's
/// own thread. Collectives run and end in the order in which they were started, which must be the
/// same on every rank. Messages (send, recv) go beside them and end when they are done; but one
/// that was sent after its sender had started a collective lies behind that one's bytes, so its
/// receiver must have started the same collective before it waits for the message. Buffers are
/// contiguous and belong to the caller, who keeps them alive and untouched until the Work ended.
/// Sums are taken along the lane tree, so all ranks get the same bits, always the same. Threads:
/// any; operations may be started from several, if their order is the same on every rank.
///
/// A peer's end of stream fails the operations that need it, at once, with `disconnected` naming
/// the rank; nothing is retried. After the first failure of an operation, whatever it was, the
/// communicator has ended: every other one fails with the same error, and only a new epoch helps.
/// Arguments that do not fit are `invalid`, and start nothing.
class Communicator {
 public:
  /// For HostTransport::connect. `options.sockets` by rank: connected ones, that of the own rank
  /// empty.
  static Result<std::unique_ptr<Communicator>> start(EngineOptions options);
  /// Ends what still runs with `aborted`, tells the peers that this rank leaves, and joins the
  /// thread.
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  int rank() const { return rank_; }
  int size() const { return size_; }

  /// The sum along the lane tree of everybody's `in`, rank r being leaf r, cut into shares: rank r
  /// gets elements [cuts[r], cuts[r + 1]). cuts: size() + 1 ascending numbers, the same on every
  /// rank, from 0 to in.size().
  Work reduce_scatter(std::span<const float> in, std::span<const std::size_t> cuts,
                      std::span<float> out);
  /// The reverse for shares of `data`, cut in bytes: everybody gives the own one and gets all
  /// others, in place.
  Work all_gather_shares(std::span<std::byte> data, std::span<const std::size_t> cuts);
  /// out: size·n bytes; the n bytes of rank r land at r·n.
  Work all_gather(std::span<const std::byte> in, std::span<std::byte> out);
  Work broadcast(std::span<std::byte> data, int root);
  /// Point to point, matched by `tag` in order of sending.
  Work send(std::span<const std::byte> data, int to, std::uint32_t tag);
  Work recv(std::span<std::byte> data, int from, std::uint32_t tag);
  Work barrier();
  Work reduce_parts(ReduceParts parts);
  /// Makes the communicator's thread look at ReduceParts::released again. Never blocks.
  void wake();

  /// Ends every running operation, and every later one, with `error` (usually kind aborted), within
  /// milliseconds. Threads: any.
  void abort(Error error);
  /// Through it others may abort this communicator, also after its destruction.
  std::weak_ptr<CommandQueue> control() const { return queue_; }

 private:
  Communicator(EngineOptions options, std::shared_ptr<CommandQueue> queue);
  Work run(const char* name, std::size_t bytes, std::unique_ptr<Operation> operation);
  Work reduce(const char* name, std::size_t elements, ReduceJob job);
  Work message(Command command);

  int rank_;
  int size_;
  std::shared_ptr<CommandQueue> queue_;
  std::unique_ptr<Staging> staging_;  ///< used by the thread alone
  Thread thread_;
};

}  // namespace teson::comm

#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/replica_mesh.h"
#include "teson/train/sharding/parameter_store.h"
#include "teson/train/state/gradient_buffer.h"
#include "teson/train/state/partition.h"
#include "teson/train/state/training_state.h"

namespace teson::train {

/// What a rank owns: its piece of every bucket, as master weights and two moments, and the run's
/// counters. The flat layout is only the logical order of checkpoints and hashes.
///
/// Calls that return a Result are collectives of the mesh. One thread.
class ShardedState {
 public:
  /// A vote compares this fraction of the state, so as many steps in a row cover all of it.
  static constexpr std::int64_t digest_parts = 8;

  /// The moments start at zero. The store outlives this.
  ShardedState(const StoreParts& parts, ParameterStore& store, const ReplicaMesh& mesh);

  const FlatLayout& layout() const { return parts_.engine.layout(); }
  /// Null without model parallelism.
  const Partition* partition() const { return parts_.engine.model().partition(); }
  const ReplicaMesh& mesh() const { return mesh_; }
  const Group& group() const { return mesh_.sharding(); }
  Arrays& arrays() const { return parts_.arrays; }
  ParameterStore& store() const { return store_; }
  TrainingState& training() { return training_; }
  const TrainingState& training() const { return training_; }
  GradientBuffer buffer() const;
  const std::vector<std::size_t>& experts() const { return experts_; }  ///< see PassTraits

  /// The length of the shard's arrays, in which its pieces follow each other.
  std::size_t elements() const { return pieces_.back().place + pieces_.back().elements; }
  /// One for each bucket; some may be empty.
  const std::vector<Shards::Piece>& pieces() const { return pieces_; }
  Shards::Piece piece_of(const FlatEntry& entry) const;
  /// Blocks are counted as the shard's arrays are.
  std::span<const FlatBlock> blocks() const { return blocks_; }
  std::span<const FlatBlock> blocks_of(const Shards::Piece& piece) const;
  /// The addresses of a piece's weights, first moment and second moment.
  std::array<float*, 3> places_of(const Shards::Piece& piece) const {
    return {store_.master(piece), adam_m_.get() + piece.place, adam_v_.get() + piece.place};
  }

  /// Turns one value for each of this rank's blocks into one for each block of the model, in an
  /// order that depends on nothing but the tensor-parallel degree.
  template <typename T>
  Result<std::vector<T>> gather_by_block(const std::vector<T>& own) const {
    TESON_TRY(const auto by_shard, group().concatenate(own, parts_.shards.block_cuts()));
    std::vector<T> local = parts_.shards.in_order(by_shard);
    if (partition() == nullptr) return local;
    TESON_TRY(const auto slice, mesh_.pipeline().concatenate(local, partition()->block_cuts()));
    return mesh_.tensor().concatenate(slice);
  }

  /// Reads the elements of a parameter of the whole model from `first` on.
  using ReadParameter =
      std::function<Result<void>(const FlatEntry& entry, std::size_t first, std::span<float> into)>;
  /// Reads only this rank's pieces, but calls `read` at least once for every parameter.
  Result<void> set_weights(const ReadParameter& read);

  /// Covers every digest_parts-th block, starting with the step's number, or all blocks. Replicated
  /// weights of other ranks are always covered, since the next update overwrites them.
  std::uint64_t digest(bool whole) const;
  /// Covers all weights. Of the mesh it depends only on the tensor-parallel degree.
  Result<std::uint64_t> weights_hash(std::uint64_t seed) const;
  /// SHA-256 in hexadecimal of all parameters as fp32, ordered by name. Under model parallelism
  /// only the leader's result counts.
  Result<std::string> weights_sha256(const std::function<void()>& on_progress) const;

 private:
  Result<void> visit_whole(std::size_t entry, const ParameterStore::Visit& show) const;

  StoreParts parts_;
  ReplicaMesh mesh_;
  ParameterStore& store_;
  std::vector<Shards::Piece> pieces_;
  std::vector<FlatBlock> blocks_;
  std::vector<std::size_t> experts_;
  Array adam_m_, adam_v_;
  TrainingState training_;
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/train/sharding/frozen_shard.h"
#include "teson/train/sharding/host_store.h"
#include "teson/train/sharding/pass_experts.h"

namespace teson::train {

/// The weights of a model and the gradient of a lane, on a rank whose group has several. Of the
/// optimizer's state and of sums over lanes a rank always has its shard alone. Of these two it has,
/// by cluster.share:
///
///              weights              gradient of a lane
///   update     all                  all
///   gradients  its shard; others    a few buckets at a time
///              come in the first
///              pass after an update
///   weights    its shard, and in a  a few buckets at a time
///              pass some buckets
///
/// On one host the ranks map the same memory, and all weights are there once (mapped_arrays).
/// Otherwise they send each other what they need (gathered_arrays). Additions are the same in each
/// row and either way, so the bits are, too.
///
/// Both arrays keep their place for every element. What a rank does not have is zero there, and
/// takes no memory.
///
/// All ranks make the same calls in the same order. Errors are those of the communicator and of the
/// engine; after one the process ends. One thread.
class SharedArrays : public HostStore, public PassBuckets {
 public:
  /// `invalid`: cluster.share needs a pass that asks for its buckets, and this one does not.
  static Result<std::unique_ptr<SharedArrays>> create(const Parts& parts, bool may_map);

  /// Whether weights or gradients are to take memory only where they are needed.
  bool in_buckets() const { return parts().share != job::Share::update; }

  const float* replicated() const final { return in_buckets() ? nullptr : HostStore::replicated(); }
  Result<void> visit(const FlatEntry& entry, const Visit& show) final;
  Result<PassResult> add_gradient(const Microbatch& microbatch, float* shard) final;
  Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) final;
  std::size_t own_common_bytes() const override {
    return frozen_ ? frozen_->own_common_bytes() : 0;
  }

  /// Brings the weights [begin, end), of one bucket, here until forget() is called for them.
  virtual Result<void> fetch(std::size_t begin, std::size_t end) = 0;
  virtual void forget(std::size_t begin, std::size_t end) = 0;

  /// Is given a part of the lane's gradient that is whole, and where in the gradient it begins.
  /// That is a bucket, or a piece of one that begins some multiple of flat_block behind the
  /// bucket's begin. Pieces come in order. The part stays until the Work has ended.
  using Take = std::function<comm::Work(std::size_t begin, std::span<const float> part)>;
  /// Adds the gradient of a batch to the lane's. With `take` it is the lane's last batch: `take`
  /// gets all parts, each as soon as it is whole. Then the next lane may begin.
  virtual Result<PassResult> add_to_lane(const data::Batch& batch, const Take& take);
  /// Sums the lanes of all ranks along the lane tree. `shard`: this rank's part of the sum, in
  /// ordinary memory.
  virtual Take sum_into(std::span<float> shard) const = 0;

 protected:
  explicit SharedArrays(const Parts& parts);

  /// The lane's; zero between lanes.
  virtual float* gradient() const = 0;
  /// A bucket of it is whole: take() is to get it, now or before end_lane() returns.
  virtual Result<void> give(std::size_t bucket) = 0;
  /// All buckets are. Returns once the gradient is zero again.
  virtual Result<void> end_lane() = 0;
  const Take& take() const { return *take_; }
  /// The Work that take() returned for elements [begin, end) has succeeded.
  void on_taken(std::size_t begin, std::size_t end) const;

  const Group& group() const { return parts().group; }
  const Shards& shards() const { return parts().shards; }
  /// This rank's, one a bucket.
  const std::vector<Shards::Piece>& pieces() const { return pieces_; }
  void publish_pieces() const;
  std::size_t buckets() const { return pieces_.size(); }
  /// Elements [first, second).
  std::pair<std::size_t, std::size_t> range(std::size_t bucket) const {
    return {static_cast<std::size_t>(shards().buckets()[bucket]),
            static_cast<std::size_t>(shards().buckets()[bucket + 1])};
  }
  /// The weights as passes read them.
  std::span<std::byte> pass_weights() const { return model().weights().trained; }

 private:
  Result<PassResult> run(PassCall call) final;
  Result<void> scatter(std::size_t bucket) final;
  Result<void> connect_experts();

  std::vector<Shards::Piece> pieces_;
  plan::Sharding sharding_;
  std::unique_ptr<FrozenShard> frozen_;   ///< null unless frozen weights are sharded
  std::unique_ptr<PassExperts> experts_;  ///< null without expert parallelism
  const Take* take_ = nullptr;            ///< of the running pass, if it is a lane's last
  std::vector<bool> taken_;               ///< by bucket
  GradientListener* listener_ = nullptr;  ///< of the running pass
};

}  // namespace teson::train

// Whole trainers as threads, whose last backward pass stops until tiles have been all-reduced.
#include <chrono>
#include <future>
#include <semaphore>

#include <gtest/gtest.h>

#include "teson/quorum/deal.h"
#include "teson/train/rank_fixture.h"
#include "teson/train/training_loop.h"

namespace teson::train {
namespace {

// Its gradients depend on the order in which lanes are added. Each layer is a bucket.
class LayeredEngine final : public Engine {
 public:
  static constexpr std::size_t layers = 8;
  /// Is called in every pass before the gradient of the first layer, which is computed last.
  using BeforeEnd = std::function<void(const data::Batch&)>;

  explicit LayeredEngine(BeforeEnd before_end) : before_end_(std::move(before_end)) {
    for (std::size_t layer = 0; layer < layers; ++layer)
      layout_.add("layer" + std::to_string(layer) + ".weight", {2, flat_block}, true);
    pages_ = allocate_pages(bytes());
  }
  std::string execution_class() const override { return "layered"; }
  const FlatLayout& layout() const override { return layout_; }
  float* weights() override { return reinterpret_cast<float*>(pages_.get()); }
  void publish(std::int64_t, std::int64_t) override {}
  std::vector<std::span<std::byte>> weight_pages() override { return {{pages_.get(), bytes()}}; }
  Result<std::span<std::byte>> share(std::vector<std::int64_t>, PassBuckets& buckets) override {
    buckets_ = &buckets;
    return weight_pages().front();
  }

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    return backward(batch, gradient, [this](std::size_t layer) {
      return buckets_ == nullptr ? Result<void>() : buckets_->scatter(layer);
    });
  }
  Result<float> add_and_report_gradient(const data::Batch& batch, float* gradient,
                                        GradientListener& listener) override {
    return backward(batch, gradient, [&](std::size_t layer) {
      listener.on_final_entry(layout_, layer);
      return Result<void>();
    });
  }
  Result<float> loss(const data::Batch&) override { return 1; }
  double targets(const data::Batch&) const override { return 1; }
  Result<void> orthogonalize(float*, std::int64_t, std::int64_t) override { return {}; }
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override {
    work(0, count);
  }

 private:
  std::size_t bytes() const { return static_cast<std::size_t>(layout_.elements) * sizeof(float); }
  Result<float> backward(const data::Batch& batch, float* gradient,
                         const std::function<Result<void>(std::size_t)>& on_final) {
    constexpr std::size_t stride = 1024;
    for (std::size_t layer = layers; layer-- > 0;) {
      if (layer == 0) before_end_(batch);
      float* place = gradient + layout_.entries[layer].offset;
      for (const float value : comm::test::rough_floats(
               2 * flat_block / stride, {batch.step, batch.lane, batch.microbatch, layer})) {
        *place += value;
        place += stride;
      }
      TESON_TRY_VOID(on_final(layer));
    }
    return loss(batch);
  }

  BeforeEnd before_end_;
  FlatLayout layout_;
  std::shared_ptr<std::byte[]> pages_;
  PassBuckets* buckets_ = nullptr;
};

class FinalTiles final : public FixedMembership {
 public:
  using FixedMembership::FixedMembership;
  Result<void> hold_final(std::int64_t, std::size_t) override {
    finals_.release();
    return {};
  }
  bool wait_for_one() { return finals_.try_acquire_for(std::chrono::seconds(60)); }

 private:
  std::counting_semaphore<> finals_{0};
};

struct OverlapMesh {
  int replicas = 1, shards = 1;
};

quorum::StartOrder first_order(int waves, int replicas, int replica) {
  quorum::StartOrder order;
  order.rank = replica;
  order.record.epoch = 1;
  order.record.lanes_total = waves;
  for (const int share : quorum::choose_weights(waves, replicas)) {
    quorum::Member& member = order.record.members.emplace_back();
    member.id.replica = static_cast<std::int32_t>(order.record.members.size()) - 1;
    member.lanes = share;
  }
  return order;
}

// Returns the hash of the weights after one step.
std::string train_rank(const job::Config& config, OverlapMesh mesh, int replica, const Group& group,
                       std::unique_ptr<comm::Communicator> column) {
  const auto order = first_order(config.batch.lanes / mesh.shards, mesh.replicas, replica);
  const int last_wave =
      quorum::lanes_by_member(order.record, 1)[static_cast<std::size_t>(replica)].back();
  FinalTiles membership(order);
  int overlapped_passes = 0;
  const auto before_end = [&](const data::Batch& batch) {
    const bool is_last = static_cast<int>(batch.lane) / mesh.shards == last_wave &&
                         static_cast<int>(batch.microbatch) + 1 == config.batch.microbatches;
    if (is_last && mesh.replicas > 1 && membership.wait_for_one()) ++overlapped_passes;
  };
  const MakeEngine make = [&](const job::Config&, std::size_t) -> Result<std::unique_ptr<Engine>> {
    return std::make_unique<LayeredEngine>(before_end);
  };
  const auto rank = comm::test::must(Replica::create(config, {}, make, group));
  TrainerOptions options;
  options.replica = replica;
  options.connect = [&](const quorum::EpochRecord&,
                        int) -> Result<std::unique_ptr<comm::Communicator>> {
    return std::move(column);
  };
  Trainer trainer(*rank, membership, options);
  EXPECT_TRUE(run_training_loop(trainer, rank->optimizer()));
  EXPECT_EQ(overlapped_passes, mesh.replicas > 1 ? 1 : 0);
  return rank->shard().weights_sha256([] {}).value();
}

std::vector<std::string> hashes_on(OverlapMesh mesh) {
  job::Config config;
  config.data.function = "none:needed";
  config.batch = {.lanes = 16, .microbatches = 2, .sequences = 1};
  config.train.steps = 1;
  config.optimizer.method = job::Method::sgd;
  config.optimizer.warmup_steps = 0;
  config.cluster.share = job::Share::gradients;
  config.cluster.buckets = {"*"};
  std::vector<std::vector<std::unique_ptr<comm::Communicator>>> groups, columns;
  for (int replica = 0; replica < mesh.replicas; ++replica)
    groups.push_back(comm::test::TestGroup(mesh.shards).connect(1));
  for (int shard = 0; shard < mesh.shards; ++shard)
    columns.push_back(comm::test::TestGroup(mesh.replicas).connect(1));
  std::vector<std::future<std::string>> ranks;
  for (std::size_t replica = 0; replica < groups.size(); ++replica) {
    for (std::size_t shard = 0; shard < columns.size(); ++shard) {
      ranks.push_back(std::async(std::launch::async, [&, replica, shard] {
        const Group group(std::move(groups[replica][shard]));
        return train_rank(config, mesh, static_cast<int>(replica), group,
                          std::move(columns[shard][replica]));
      }));
    }
  }
  std::vector<std::string> hashes;
  for (auto& rank : ranks)
    hashes.push_back(rank.get());
  return hashes;
}

void expect_overlap_with_the_bits_of_one_rank(OverlapMesh mesh) {
  const std::string expected = hashes_on({}).front();
  for (const std::string& hash : hashes_on(mesh))
    EXPECT_EQ(hash, expected);
}

TEST(Overlap, tiles_are_final_before_the_last_backward_pass_ends) {
  expect_overlap_with_the_bits_of_one_rank({.replicas = 2});
  expect_overlap_with_the_bits_of_one_rank({.replicas = 3});
}

TEST(Overlap, shards_release_each_bucket_after_its_reduce_scatter) {
  expect_overlap_with_the_bits_of_one_rank({.replicas = 2, .shards = 2});
  const test::WithoutSharedMemory over_sockets;
  expect_overlap_with_the_bits_of_one_rank({.replicas = 2, .shards = 2});
}

}  // namespace
}  // namespace teson::train

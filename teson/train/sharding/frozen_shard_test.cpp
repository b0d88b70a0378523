#include "teson/train/sharding/frozen_shard.h"

#include <numeric>

#include <gtest/gtest.h>

#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

// Four frozen layers of eight blocks, all ones. A pass's loss is the sum of what it finds in them.
class FrozenLayersEngine final : public Engine {
 public:
  static constexpr std::int64_t layer = 8 * flat_block, all = 4 * layer;

  explicit FrozenLayersEngine(bool fails) {
    layout_.add("adapter.weight", {16}, true);
    for (const std::string name : {"a", "b", "c", "d"})
      frozen_.layout.add(name + ".weight", {layer}, false);
    frozen_.pages = {pages_.get(), all * sizeof(float)};
    frozen_.load = [this, fails](std::int64_t begin, std::int64_t end) -> Result<void> {
      if (fails) return fail(ErrorKind::invalid, "the weights are missing");
      std::fill(values() + begin, values() + end, 1.0F);
      loaded += end - begin;
      return {};
    };
  }
  std::string execution_class() const override { return "frozen layers"; }
  const FlatLayout& layout() const override { return layout_; }
  const FrozenWeights* frozen() const override { return &frozen_; }
  float* weights() override { return weights_.data(); }
  void publish(std::int64_t, std::int64_t) override {}
  Result<std::span<std::byte>> share(std::vector<std::int64_t> cuts, PassBuckets& to) override {
    wanted_.resize(cuts.size() - 1);
    std::iota(wanted_.begin(), wanted_.end(), 0U);
    buckets_ = &to;
    return std::as_writable_bytes(std::span(weights_));
  }
  Result<float> add_gradient(const data::Batch& batch, float*) override { return loss(batch); }
  Result<float> loss(const data::Batch&) override {
    if (wanted_.size() < 2) return static_cast<float>(held());
    float sum = 0;
    for (std::size_t bucket = 0; bucket < wanted_.size(); ++bucket) {
      TESON_TRY_VOID(buckets_->gather(std::span(wanted_).subspan(bucket), {}));
      const auto end = static_cast<std::int64_t>(bucket) * layer;
      if (bucket > 0) sum = std::accumulate(values() + end - layer, values() + end, sum);
      buckets_->drop(bucket);
    }
    return sum;
  }
  Result<void> orthogonalize(float*, std::int64_t, std::int64_t) override { return {}; }
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override {
    work(0, count);
  }
  std::int64_t held() const { return std::count(values(), values() + all, 1.0F); }

  std::int64_t loaded = 0;

 private:
  float* values() const { return reinterpret_cast<float*>(pages_.get()); }

  FlatLayout layout_;
  std::vector<float> weights_ = std::vector<float>(16);
  std::shared_ptr<std::byte[]> pages_ = allocate_pages(all * sizeof(float));
  FrozenWeights frozen_;
  std::vector<std::size_t> wanted_;
  PassBuckets* buckets_ = nullptr;
};

job::Config frozen_config(job::Share share) {
  job::Config config;
  config.data.function = "none:needed";
  config.cluster.share = share;
  config.cluster.buckets = {"*"};
  return config;
}

// After a pass on four ranks, each has loaded and can read so many quarters of the frozen weights.
void expect_quarters(job::Share share, std::int64_t loaded, std::int64_t held) {
  const MakeEngine make = [](const job::Config&, std::size_t) -> Result<std::unique_ptr<Engine>> {
    return std::make_unique<FrozenLayersEngine>(/*fails=*/false);
  };
  const auto body = [&](Replica& replica) {
    const auto& engine = dynamic_cast<const FrozenLayersEngine&>(replica.engine());
    std::vector<float> gradient(16);
    for (int pass = 0; pass < 2; ++pass)
      EXPECT_EQ(replica.store().add_gradient({data::Batch()}, gradient.data()).value(), engine.all);
    EXPECT_EQ(engine.loaded, loaded * engine.all / 4);
    EXPECT_EQ(engine.held(), held * engine.all / 4);
    const std::size_t mapped = held > loaded ? engine.all / 4 * sizeof(float) : 0;
    EXPECT_EQ(replica.store().own_common_bytes(), mapped);
  };
  test::on_each_rank(frozen_config(share), 4, body, make);
}

TEST(FrozenShard, is_loaded_once_and_mapped_on_one_host) {
  if (may_refuse_common_memory()) GTEST_SKIP() << "a limit forbids shared memory";
  expect_quarters(job::Share::weights, 1, 4);
}

TEST(FrozenShard, is_all_that_stays_after_a_pass_between_hosts) {
  const test::WithoutSharedMemory as_between_hosts;
  expect_quarters(job::Share::weights, 1, 1);
}

TEST(FrozenShard, is_not_used_below_zero_3) {
  expect_quarters(job::Share::update, 4, 4);
  expect_quarters(job::Share::gradients, 4, 4);
}

TEST(FrozenShard, fails_on_all_ranks_if_one_cannot_load) {
  comm::test::TestGroup sockets(2);
  std::vector<Group> groups;
  for (auto& communicator : sockets.connect(1))
    groups.emplace_back(std::move(communicator));
  std::vector<std::jthread> threads;
  for (const Group& group : groups) {
    threads.emplace_back([&group] {
      const MakeEngine make = [&](const auto&, std::size_t) -> Result<std::unique_ptr<Engine>> {
        return std::make_unique<FrozenLayersEngine>(/*fails=*/group.rank() == 1);
      };
      const auto replica = Replica::create(frozen_config(job::Share::weights), {}, make, group);
      ASSERT_FALSE(replica);
      EXPECT_EQ(replica.error().message, "the weights are missing");
    });
  }
}

}  // namespace
}  // namespace teson::train

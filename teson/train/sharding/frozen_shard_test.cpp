#include "teson/train/sharding/frozen_shard.h"

#include <numeric>

#include <gtest/gtest.h>

#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

constexpr std::int64_t frozen_layer = 8 * flat_block, all_frozen = 4 * frozen_layer;
thread_local std::int64_t frozen_loaded = 0;

std::int64_t count_ones(std::span<const std::byte> frozen, std::int64_t begin, std::int64_t end) {
  return std::count(test::floats_of(frozen) + begin, test::floats_of(frozen) + end, 1.0F);
}

// Four frozen layers of eight blocks, all ones. A pass's loss is the sum of what it finds in them.
std::unique_ptr<Engine> frozen_layers_engine(bool fails) {
  job::ParameterTable parameters{{"adapter.weight", {16}}};
  for (const std::string name : {"a", "b", "c", "d"})
    parameters.push_back({name + ".weight", {frozen_layer}, job::ParameterKind::frozen});
  const auto draw = [fails](std::size_t parameter, std::int64_t,
                            std::span<float> into) -> Result<void> {
    if (fails) return fail(ErrorKind::invalid, "the weights are missing");
    std::ranges::fill(into, 1.0F);
    if (parameter > 0) frozen_loaded += std::ssize(into);
    return {};
  };
  const auto run = [](const PassCall& call) -> Result<PassResult> {
    if (call.sharding == nullptr || call.sharding->frozen_buckets == 0)
      return PassResult{static_cast<float>(count_ones(call.weights.frozen, 0, all_frozen))};
    std::vector<std::size_t> wanted(call.sharding->buckets());
    std::iota(wanted.begin(), wanted.end(), 0U);
    std::int64_t sum = 0;
    for (const std::size_t bucket : wanted) {
      TESON_TRY_VOID(call.buckets->gather(std::span(wanted).subspan(bucket), {}));
      const auto end = static_cast<std::int64_t>(bucket) * frozen_layer;
      if (bucket > 0) sum += count_ones(call.weights.frozen, end - frozen_layer, end);
      call.buckets->drop(bucket);
    }
    return PassResult{static_cast<float>(sum)};
  };
  return test::engine_of({parameters, draw, run, Gathers::on_demand});
}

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
    return frozen_layers_engine(/*fails=*/false);
  };
  const auto body = [&](Replica& replica) {
    std::vector<float> gradient(16);
    for (int pass = 0; pass < 2; ++pass)
      EXPECT_EQ(replica.store().add_gradient({data::Batch()}, gradient.data()).value().loss,
                all_frozen);
    EXPECT_EQ(frozen_loaded, loaded * all_frozen / 4);
    EXPECT_EQ(count_ones(replica.engine().model().weights().frozen, 0, all_frozen),
              held * all_frozen / 4);
    const std::size_t mapped = held > loaded ? all_frozen / 4 * sizeof(float) : 0;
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
        return frozen_layers_engine(/*fails=*/group.rank() == 1);
      };
      const auto replica = Replica::create(frozen_config(job::Share::weights), {}, make, group);
      ASSERT_FALSE(replica);
      EXPECT_EQ(replica.error().message, "the weights are missing");
    });
  }
}

}  // namespace
}  // namespace teson::train

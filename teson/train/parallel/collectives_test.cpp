// The collectives for devices, with threads for ranks and host memory for a device.
#include <atomic>
#include <numeric>

#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"
#include "teson/train/parallel/all_reduce.h"
#include "teson/train/parallel/shard_collectives.h"
#include "teson/train/parallel/staged_transport.h"
#include "teson/train/testing.h"

namespace teson::train {
namespace {

using comm::test::same_bits;
using Floats = std::vector<float>;

// The sum of lanes [first, first + count) along their tree, by its definition.
Floats lanes_sum(int first, int count, std::size_t length) {
  if (count == 1) return comm::test::rough_floats(length, {static_cast<std::uint64_t>(first)});
  Floats sum = lanes_sum(first, count / 2, length);
  std::ranges::transform(sum, lanes_sum(first + count / 2, count / 2, length), sum.begin(),
                         std::plus());
  return sum;
}

// Shows each exchange to a test once it is done.
class Watched final : public Transport {
 public:
  using Watch = std::function<Result<void>(const Exchange&)>;
  Watched(comm::Communicator& ranks, Arrays& arrays, Watch watch)
      : staged_(staged_transport(ranks, arrays, 800)), watch_(std::move(watch)) {}
  std::string name() const override { return "watched"; }
  Result<void> run(const Exchange& exchange) override {
    return staged_->run(exchange).and_then([&] { return watch_(exchange); });
  }
  Result<void> wait() override { return {}; }

 private:
  std::unique_ptr<Transport> staged_;
  Watch watch_;
};

class DeviceCollectives : public testing::Test {
 protected:
  // Four replicas with 3, 0, 4 and 1 of eight lanes. Returns what each has found.
  std::vector<Result<Floats>> all_reduce_with(
      std::size_t length, const std::function<Result<void>(int rank, const Exchange&)>& watch) {
    comm::test::TestGroup group(4);
    auto communicators = group.connect(1);
    std::vector<Result<Floats>> sums(4);
    const auto run = [&](std::size_t rank) {
      Column column{.communicator = std::move(communicators[rank])};
      column.transport = std::make_unique<Watched>(*column.communicator, *arrays_,
                                                   std::bind_front(watch, static_cast<int>(rank)));
      Floats sum(length), scratch(300);
      AllReduce job{8, {{{1, 0}, {0, 3}}, {}, {{2, 1}}, {{0, 2}}}, {}, sum, scratch};
      std::vector<Floats> parts;
      for (const auto [level, index] : job.held[rank])
        job.parts.push_back(
            parts.emplace_back(lanes_sum(index << level, 1 << level, length)).data());
      const std::vector<Floats> before = parts;
      sums[rank] = DeviceAllReduce(column, *arrays_, job).finish().map([&] { return sum; });
      EXPECT_EQ(parts, before);
    };
    {
      std::vector<std::jthread> threads;
      for (std::size_t rank = 0; rank < sums.size(); ++rank)
        threads.emplace_back(run, rank);
    }
    return sums;
  }

  const std::unique_ptr<Arrays> arrays_ = host_arrays(test::serial_kernels());
};

TEST_F(DeviceCollectives, two_stages_keep_the_bits_and_send_between_nodes_what_a_ring_would) {
  const std::vector<std::size_t> cuts = {0, 100, 100, 417, 430, 700, 701, 1000, 1000};
  for (const int per_node : {1, 2, 4, 8}) {
    std::atomic<std::size_t> between_nodes = 0;
    comm::test::TestGroup(8).run(1, [&](comm::Communicator& ranks) {
      Watched transport(ranks, *arrays_, [&](const Exchange& exchange) {
        for (const auto& [data, peer] : exchange.sends)
          between_nodes += peer / per_node == ranks.rank() / per_node ? 0 : data.size();
        return Result<void>();
      });
      ShardCollectives collectives(transport, *arrays_, {ranks.rank(), 8, per_node}, 1024);
      Floats data = lanes_sum(ranks.rank(), 1, 1000);
      EXPECT_TRUE(collectives.reduce_scatter(data.data(), cuts));
      EXPECT_TRUE(collectives.all_gather(data.data(), cuts));
      EXPECT_TRUE(same_bits(data, lanes_sum(0, 8, 1000))) << per_node;
      EXPECT_TRUE(ranks.barrier().wait());
    });
    EXPECT_EQ(between_nodes, 2 * 1000 * (8 / per_node - 1));
  }
}

TEST_F(DeviceCollectives, a_node_is_the_largest_subtree_on_one_host) {
  EXPECT_EQ(ShardMesh::of(0, {"a", "a", "a", "a"}).per_node, 4);
  EXPECT_EQ(ShardMesh::of(0, {"a", "a", "a", "a", "a", "a", "b", "b"}).per_node, 2);
  EXPECT_EQ(ShardMesh::of(0, {"a", "b", "b", "b"}).per_node, 1);
}

TEST_F(DeviceCollectives, an_all_reduce_follows_the_lane_tree_for_any_deal) {
  for (const std::size_t length : {16U, 1000U}) {
    for (const auto& sum : all_reduce_with(length, [](int, auto&) { return Result<void>(); }))
      EXPECT_TRUE(same_bits(sum.value(), lanes_sum(0, 8, length)));
  }
}

TEST_F(DeviceCollectives, nobody_trusts_a_sum_if_one_rank_aborted_its_last_transfer) {
  int exchanges = 0;
  const auto sums = all_reduce_with(64, [&](int rank, const Exchange&) -> Result<void> {
    if (rank == 2 && ++exchanges == 2) return fail(ErrorKind::aborted, "its peers got garbage");
    return {};
  });
  for (const auto& sum : sums)
    EXPECT_FALSE(sum);
}

}  // namespace
}  // namespace teson::train

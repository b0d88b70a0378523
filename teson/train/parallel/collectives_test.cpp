// The collectives for devices, with threads for ranks and host memory for a device.
#include <atomic>
#include <future>
#include <numeric>

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/base/pages.h"
#include "teson/comm/group_fixture.h"
#include "teson/plan/device_buffers.h"
#include "teson/train/parallel/all_reduce.h"
#include "teson/train/parallel/rooted_collectives.h"
#include "teson/train/parallel/shard_collectives.h"
#include "teson/train/parallel/shard_exchange.h"
#include "teson/train/parallel/staged_transport.h"
#include "teson/train/parallel/tree_sum.h"
#include "teson/train/state/shards.h"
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
class Watched : public Transport {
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

// Its all-gather is that of nccl.h: rank i of the group has the i-th equal part.
class Gathering final : public Watched {
 public:
  Gathering(comm::Communicator& ranks, Arrays& arrays, Watch watch, int members)
      : Watched(ranks, arrays, std::move(watch)), rank_(ranks.rank()), members_(members) {}
  bool has_all_gather(int ranks) const override { return ranks == members_; }
  Result<void> all_gather(std::span<const std::span<float>> arrays) override {
    ++gathers;
    Exchange exchange;
    for (const std::span<float> all : arrays) {
      const auto parts = chunks_of(all, all.size() / static_cast<std::size_t>(members_));
      for (int member = 1; member < members_; ++member) {
        const int peer = rank_ ^ member;
        exchange.send(parts[static_cast<std::size_t>(rank_ % members_)], peer);
        exchange.receive(parts[static_cast<std::size_t>(peer % members_)], peer);
      }
    }
    return run(exchange);
  }

  int gathers = 0;

 private:
  int rank_, members_;
};

// These two touch no memory, so they work at any size.
struct NoTransport final : Transport {
  std::string name() const override { return "none"; }
  Result<void> run(const Exchange&) override { return {}; }
  Result<void> wait() override { return {}; }
};

struct CountedAdds : Arrays {
  void add(float*, const float*, std::size_t) override { ++launches; }
  void sum_in_order(std::span<const OrderedSum> sums, int) override {
    launches += (sums.size() + 63) / 64;
  }
  Array allocate(std::size_t elements) override {
    const auto pages = allocate_pages(elements * sizeof(float));
    return {reinterpret_cast<float*>(pages.get()), [pages](float*) {}};
  }
  Array allocate_copy(std::size_t) override { return {}; }
  bool on_device() const override { return true; }
  void clear(float*, std::size_t) override {}
  void copy(std::span<const float>, float*) override {}
  void read(const float*, std::span<float>) override {}
  void write(std::span<const float>, float*) override {}
  Reader concurrent_reader() override { return {}; }
  void digest(std::span<const std::span<const float>>, std::span<std::uint64_t>) override {}

  std::size_t launches = 0;
};

// Its transfers fail after they have been queued.
struct FailingDevice final : CountedAdds {
  struct Fabric final : Transport {
    explicit Fabric(std::promise<void>& promise) : aborted(promise) {}
    std::string name() const override { return "failing"; }
    bool is_asynchronous() const override { return true; }
    Result<void> run(const Exchange&) override { return {}; }
    Result<void> wait() override { return fail(ErrorKind::disconnected, "the link is down"); }
    Result<void> check() override {
      aborted.set_value();
      return wait();
    }
    std::promise<void>& aborted;
  };
  struct Stream final : SideStream {
    void mark() override {}
    Result<void> run(const std::function<Result<void>()>& enqueue) override { return enqueue(); }
    std::size_t in_flight() override { return 0; }
    bool has_passed_marks() override { return true; }
    Result<void> join(Transport& transport) override { return transport.wait(); }
  };

  Result<std::unique_ptr<Transport>> connect(comm::Communicator&,
                                             const TransportOptions&) override {
    return std::make_unique<Fabric>(aborted);
  }
  std::unique_ptr<SideStream> open_side_stream() override { return std::make_unique<Stream>(); }

  std::promise<void> aborted;
};

FlatLayout llama_8b_layout() {
  FlatLayout layout;
  layout.add({"model.embed_tokens.weight", {128256, 4096}});
  for (int layer = 0; layer < 32; ++layer) {
    for (const auto& [name, rows] :
         std::vector<std::pair<std::string, std::int64_t>>{{"self_attn.q_proj", 4096},
                                                           {"self_attn.k_proj", 1024},
                                                           {"self_attn.v_proj", 1024},
                                                           {"self_attn.o_proj", 4096},
                                                           {"mlp.gate_proj", 14336},
                                                           {"mlp.up_proj", 14336},
                                                           {"mlp.down_proj", 14336},
                                                           {"input_layernorm", 1},
                                                           {"post_attention_layernorm", 1}})
      layout.add({fmt::format("model.layers.{}.{}.weight", layer, name), {rows, 4096}});
  }
  layout.add({"model.norm.weight", {4096}});
  layout.add({"lm_head.weight", {128256, 4096}});
  return layout;
}

class DeviceCollectives : public testing::Test {
 protected:
  // Four replicas with 3, 0, 4 and 1 of eight lanes. Returns what each has found.
  std::vector<Result<Floats>> all_reduce_with(
      std::size_t length, const std::function<Result<void>(int rank, const Exchange&)>& watch,
      bool in_place = false) {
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
      if (in_place && !parts.empty()) {
        std::ranges::copy(parts.back(), job.parts.back() = sum.data());
        job.offloaded.assign(parts.size(), true);
        job.offloaded.back() = false;
      }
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
      EXPECT_TRUE(collectives.all_gather(data.data(), cuts, /*is_copy=*/true));
      EXPECT_TRUE(same_bits(data, lanes_sum(0, 8, 1000))) << per_node;
      EXPECT_TRUE(ranks.barrier().wait());
    });
    EXPECT_EQ(between_nodes, 2 * 1000 * (8 / per_node - 1));
  }
}

TEST_F(DeviceCollectives, terms_in_bf16_have_the_sum_that_they_have_in_fp32) {
  const std::vector<std::size_t> cuts = {0, 100, 100, 418, 430, 700, 702, 1000, 1000};
  const std::vector<std::size_t> pair_cuts = {0, 50, 50, 209, 215, 350, 351, 500, 500};
  const auto widen = [](std::span<const std::span<float>> pieces, float* into) {
    for (const std::span<float> piece : pieces) {
      for (const float& pair : piece) {
        *into++ = std::bit_cast<float>(std::bit_cast<std::uint32_t>(pair) << 16U);
        *into++ = std::bit_cast<float>(std::bit_cast<std::uint32_t>(pair) & 0xffff0000U);
      }
    }
  };
  for (const int per_node : {1, 2, 4, 8}) {
    comm::test::TestGroup(8).run(1, [&](comm::Communicator& ranks) {
      Watched transport(ranks, *arrays_, [](const Exchange&) { return Result<void>(); });
      ShardCollectives collectives(transport, *arrays_, {ranks.rank(), 8, per_node}, 1024);
      Floats wide = lanes_sum(ranks.rank(), 1, 1000), pairs;
      const auto bits = [&](std::size_t i) { return std::bit_cast<std::uint32_t>(wide[i]) >> 16U; };
      for (std::size_t i = 0; i < wide.size(); i += 2)
        pairs.push_back(std::bit_cast<float>(bits(i) | bits(i + 1) << 16U));
      widen(std::vector{std::span(pairs)}, wide.data());
      EXPECT_TRUE(collectives.reduce_scatter(wide.data(), cuts));
      const Floats expected(wide.data() + cuts[ranks.rank()], wide.data() + cuts[ranks.rank() + 1]);
      Floats sum(expected.size());
      EXPECT_TRUE(collectives.reduce_scatter_bf16(pairs.data(), pair_cuts, sum.data(), widen));
      EXPECT_EQ(sum, expected) << per_node;
      EXPECT_TRUE(ranks.barrier().wait());
    });
  }
}

TEST_F(DeviceCollectives, replicas_add_within_their_hosts_first) {
  // With each layout: how many half gradients cross between hosts. Rank r < 8 has lane r.
  const std::map<std::vector<std::uint64_t>, std::size_t> layouts = {
      {{0, 0, 0, 0, 1, 1, 1, 1, 1}, 4},  // as a ring of two hosts sends
      {{0, 0, 0, 1, 1, 1, 1, 1, 1}, 6},  // two nodes of the tree on each host
      {{0, 1, 0, 1, 0, 1, 0, 1, 0}, 10},
      {{2, 2, 2, 1, 1, 0, 0, 0, 1}, 0}};
  for (const auto& layout : layouts) {
    const std::vector<std::uint64_t>& hosts = layout.first;
    const std::size_t length = layout.second > 0 ? 3840 : 1001;
    std::atomic<std::size_t> crossed = 0;
    comm::test::TestGroup group(9);
    auto communicators = group.connect(1);
    const auto run = [&](int rank) {
      Column column{.communicator = std::move(communicators[rank])};
      column.transport =
          std::make_unique<Watched>(*column.communicator, *arrays_, [&](const Exchange& exchange) {
            for (const auto& [data, peer] : exchange.sends)
              crossed += hosts[peer] == hosts[rank] ? 0 : data.size();
            return Result<void>();
          });
      Floats sum = lanes_sum(rank % 8, 1, length), scratch(300);
      AllReduce job{.lanes = 8,
                    .held = {},
                    .parts = std::vector(rank < 8 ? 1 : 0, sum.data()),
                    .sum = sum,
                    .scratch = scratch,
                    .hosts = hosts};
      for (int lane = 0; lane < 9; ++lane)
        job.held.emplace_back(lane < 8 ? 1 : 0, TreeNode{0, lane});
      EXPECT_TRUE(DeviceAllReduce(column, *arrays_, job).finish());
      EXPECT_TRUE(same_bits(sum, lanes_sum(0, 8, length))) << rank;
    };
    std::vector<std::jthread> threads(9);
    for (int rank = 0; rank < 9; ++rank)
      threads[rank] = std::jthread(run, rank);
    threads.clear();
    EXPECT_TRUE(layout.second == 0 || crossed == layout.second * length / 2) << crossed;
  }
}

TEST_F(DeviceCollectives, arrays_with_one_owner_are_reduced_along_the_lane_tree_and_broadcast) {
  const std::vector<std::size_t> lengths = {1, 3000, 64, 0, 513, 1024, 65, 700};  // by root
  for (const int per_node : {1, 2, 4, 8}) {
    comm::test::TestGroup(8).run(1, [&](comm::Communicator& ranks) {
      const ShardMesh mesh{ranks.rank(), 8, per_node};
      Watched transport(ranks, *arrays_, [](const Exchange&) { return Result<void>(); });
      std::vector<Floats> data(lengths.size());
      std::vector<RootedArray> all;
      for (std::size_t root = 0; root < lengths.size(); ++root) {
        data[root] = lanes_sum(ranks.rank(), 1, lengths[root]);
        all.push_back({data[root], static_cast<int>(root)});
      }
      Floats scratch(2048);
      EXPECT_TRUE(reduce(transport, *arrays_, mesh, all, scratch));
      EXPECT_TRUE(broadcast(transport, mesh, all));
      for (const Floats& each : data)
        EXPECT_TRUE(same_bits(each, lanes_sum(0, 8, each.size()))) << per_node;
      EXPECT_TRUE(ranks.barrier().wait());
    });
  }
}

TEST_F(DeviceCollectives, a_broadcast_enters_each_node_once_and_through_all_its_network_cards) {
  constexpr int per_node = 2, root = 5;
  comm::test::TestGroup(8).run(1, [&](comm::Communicator& ranks) {
    const ShardMesh mesh{ranks.rank(), 8, per_node};
    std::size_t from_other_nodes = 0;
    Watched transport(ranks, *arrays_, [&](const Exchange& exchange) {
      for (const auto& [data, peer] : exchange.receives) {
        EXPECT_TRUE(mesh.rank != root && mesh.transport_options().talks_to(peer));
        from_other_nodes += peer / per_node == mesh.rank / per_node ? 0 : data.size();
      }
      return Result<void>();
    });
    Floats data(1024);
    EXPECT_TRUE(broadcast(transport, mesh, std::vector<RootedArray>{{data, root}}));
    EXPECT_EQ(from_other_nodes, mesh.rank / per_node == root / per_node ? 0 : 1024 / per_node);
    EXPECT_TRUE(ranks.barrier().wait());
  });
}

TEST_F(DeviceCollectives, balanced_owners_load_all_network_cards_equally) {
  constexpr int size = 8;
  constexpr std::size_t length = rooted_alignment * 8 * 3 * 7;  // equal pieces in each layout
  for (const int per_node : {1, 2, 4}) {
    comm::test::TestGroup(size).run(1, [&](comm::Communicator& ranks) {
      const ShardMesh mesh{ranks.rank(), size, per_node};
      std::size_t sent = 0, received = 0;
      Watched transport(ranks, *arrays_, [&](const Exchange& exchange) {
        for (const auto& [data, peer] : exchange.sends)
          sent += peer / per_node == mesh.rank / per_node ? 0 : data.size();
        for (const auto& [data, peer] : exchange.receives)
          received += peer / per_node == mesh.rank / per_node ? 0 : data.size();
        return Result<void>();
      });
      Floats data(size * length), scratch(3 * data.size());
      std::vector<RootedArray> all;
      for (int root = 0; root < size; ++root)
        all.push_back({std::span(data).subspan(all.size() * length, length), root});
      // A node's cards share what other nodes own. A reduce also sends finished sums to owners.
      const auto cards = static_cast<std::size_t>(per_node), nodes = size / cards;
      const std::size_t foreign = (size - cards) * length / cards;
      EXPECT_TRUE(broadcast(transport, mesh, all));
      EXPECT_EQ(std::exchange(sent, 0), foreign);
      EXPECT_EQ(std::exchange(received, 0), foreign);
      EXPECT_TRUE(reduce(transport, *arrays_, mesh, all, scratch));
      EXPECT_EQ(sent, foreign + foreign / (nodes > 2 ? nodes - 1 : nodes));
      EXPECT_EQ(received, sent);
      EXPECT_TRUE(ranks.barrier().wait());
    });
  }
}

// The elements through the busiest link and direction, for two MLP matrices of Llama 3 8B whose
// owners are neighbours. With several nodes, only the network counts.
double busiest_link(int size, int per_node, bool reduces) {
  struct Counting final : Transport {
    std::string name() const override { return "counting"; }
    Result<void> wait() override { return {}; }
    Result<void> run(const Exchange& exchange) override {
      for (const auto& [data, peer] : exchange.sends)
        sent += counts(peer) ? data.size() : 0;
      for (const auto& [data, peer] : exchange.receives)
        received += counts(peer) ? data.size() : 0;
      return {};
    }
    bool counts(int peer) const {
      return mesh.per_node == mesh.size || peer / mesh.per_node != mesh.rank / mesh.per_node;
    }
    ShardMesh mesh;
    std::size_t sent = 0, received = 0;
  };
  constexpr std::size_t matrix = std::size_t{14336} * 4096, scratch = 32 << 20;
  CountedAdds arrays;
  const Array memory = arrays.allocate(2 * matrix + scratch);
  const std::vector<RootedArray> all{{{memory.get(), matrix}, 2},
                                     {{memory.get() + matrix, matrix}, 3}};
  std::size_t most = 0;
  for (int rank = 0; rank < size; ++rank) {
    Counting transport;
    transport.mesh = {rank, size, per_node};
    EXPECT_TRUE(reduces ? reduce(transport, arrays, transport.mesh, all,
                                 {memory.get() + 2 * matrix, scratch})
                        : broadcast(transport, transport.mesh, all));
    most = std::max({most, transport.sent, transport.received});
  }
  return static_cast<double>(most) / static_cast<double>(2 * matrix);
}

// A ring of n ranks sends (n - 1) / n of the array over each link, or over a node's eight cards.
TEST(RootedCollectives, two_owners_load_the_busiest_link_about_as_a_ring_does) {
  for (const bool reduces : {false, true}) {
    EXPECT_LT(busiest_link(8, 8, reduces), 1.15 * 7 / 8) << reduces;
    EXPECT_LT(busiest_link(64, 8, reduces), 1.02 * 63 / 64 / 8) << reduces;
  }
}

TEST_F(DeviceCollectives, failed_transfers_are_aborted_while_the_host_blocks_on_the_device) {
  comm::test::TestGroup pair(2);
  auto communicators = pair.connect(1);
  const auto run = [](const Group& group) {
    FailingDevice device;
    const std::future<void> aborted = device.aborted.get_future();
    const auto exchange = ShardExchange::connect(group, device).value();
    Floats data(8);
    ShardExchange::Transfers transfers;
    transfers.broadcasts.push_back({data, 0});
    EXPECT_TRUE(exchange->start({}, transfers));
    EXPECT_TRUE(exchange->wait_on_stream());
    EXPECT_EQ(aborted.wait_for(std::chrono::minutes(1)), std::future_status::ready);
    EXPECT_FALSE(exchange->wait());
  };
  const Group first(std::move(communicators[0])), second(std::move(communicators[1]));
  const std::jthread other(run, std::cref(second));
  run(first);
}

TEST_F(DeviceCollectives, unequal_shards_take_the_transports_all_gather_where_that_is_safe) {
  const Floats expected = lanes_sum(0, 1, 1000);
  const auto gathers_with = [&](int per_node, std::size_t middle, bool is_copy) {
    const std::vector<std::size_t> cuts = {0, 100, 100, 417, middle, 700, 701, 1000, 1000};
    std::atomic<int> gathers = 0;
    comm::test::TestGroup(8).run(1, [&](comm::Communicator& ranks) {
      const ShardMesh mesh{ranks.rank(), 8, per_node};
      const auto watch = [&](const Exchange& exchange) {
        for (const auto& [data, peer] : exchange.sends)
          EXPECT_TRUE(mesh.transport_options().talks_to(peer));
        return Result<void>();
      };
      Gathering transport(ranks, *arrays_, watch, per_node == 1 ? 8 : per_node);
      Floats data(1000);
      const auto rank = static_cast<std::size_t>(ranks.rank());
      std::copy(expected.data() + cuts[rank], expected.data() + cuts[rank + 1],
                data.data() + cuts[rank]);
      EXPECT_TRUE(
          ShardCollectives(transport, *arrays_, mesh, 1024).all_gather(data.data(), cuts, is_copy));
      EXPECT_TRUE(same_bits(data, expected)) << per_node;
      gathers += transport.gathers;
      EXPECT_TRUE(ranks.barrier().wait());
    });
    return gathers.load();
  };
  for (const int per_node : {1, 4, 8})
    EXPECT_EQ(gathers_with(per_node, 432, true), 8);
  EXPECT_EQ(gathers_with(4, 430, true), 0);
  EXPECT_EQ(gathers_with(4, 432, false), 0);
}

TEST_F(DeviceCollectives, a_pass_of_llama_8b_on_512_gpus_has_under_1000_add_kernels) {
  const FlatLayout layout = llama_8b_layout();
  ASSERT_EQ(layout.elements, 8'030'261'248);
  const Shards shards(layout, layout.buckets({}), 512);
  CountedAdds arrays;
  NoTransport transport;
  ShardCollectives collectives(transport, arrays, {13, 512, 8},
                               static_cast<std::size_t>(plan::receive_elements(layout.elements)));
  const std::vector<std::int64_t>& ends = shards.buckets();
  for (std::size_t i = 0; i + 1 < ends.size(); ++i) {
    const auto cuts =
        shards.cuts(static_cast<std::size_t>(ends[i]), static_cast<std::size_t>(ends[i + 1]));
    ASSERT_TRUE(collectives.reduce_scatter(arrays.allocate(cuts.back()).get(), cuts));
  }
  RecordProperty("launches", std::to_string(arrays.launches));
  // The receive buffer holds a 120th of the gradient, and a round has two stages.
  EXPECT_GE(arrays.launches, 2 * 120);
  EXPECT_LT(arrays.launches, 1000);
}

TEST_F(DeviceCollectives, equal_replicas_are_added_in_one_launch) {
  Floats all;
  for (int replica = 0; replica < 8; ++replica)
    std::ranges::copy(lanes_sum(2 * replica, 2, 32), std::back_inserter(all));
  Terms terms;
  for (int replica = 0; replica < 8; ++replica)
    terms[{1, replica}] = all.data() + std::ptrdiff_t{32} * replica;
  CountedAdds counted;
  tree_sum(counted, terms, root_of(16), 32);
  EXPECT_EQ(counted.launches, 1);
  const float* const sum = tree_sum(*arrays_, terms, root_of(16), 32);
  EXPECT_TRUE(same_bits(Floats(sum, sum + 32), lanes_sum(0, 16, 32)));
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

TEST_F(DeviceCollectives, an_all_reduce_may_overwrite_one_part_and_stage_the_others) {
  for (const auto& sum : all_reduce_with(1000, [](int, auto&) { return Result<void>(); }, true))
    EXPECT_TRUE(same_bits(sum.value(), lanes_sum(0, 8, 1000)));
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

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

// Its gradients depend on the order in which lanes are added. Each layer is a bucket. `before_end`
// is called in every pass before the gradient of the first layer, which is computed last.
std::unique_ptr<Engine> layered_engine(const std::function<void(const data::Batch&)>& before_end) {
  constexpr std::size_t layers = 8, elements = 2 * flat_block, stride = 1024;
  job::ParameterTable parameters;
  for (std::size_t layer = 0; layer < layers; ++layer)
    parameters.push_back({"layer" + std::to_string(layer) + ".weight", {2, flat_block}});
  const auto backward = [before_end](const PassCall& call) -> Result<PassResult> {
    const data::Batch& batch = call.batch;
    for (std::size_t layer = layers; layer-- > 0;) {
      if (layer == 0) before_end(batch);
      float* place = call.gradient + layer * elements;
      for (const float value : comm::test::rough_floats(
               elements / stride, {batch.step, batch.lane, batch.microbatch, layer})) {
        *place += value;
        place += stride;
      }
      if (call.buckets != nullptr) TESON_TRY_VOID(call.buckets->scatter(layer));
      if (call.listener != nullptr)
        call.listener->on_final(layer * elements, (layer + 1) * elements);
    }
    return PassResult{.loss = 1, .targets = 1};
  };
  return test::engine_of({.parameters = parameters,
                          .run = backward,
                          .gathers = Gathers::on_demand,
                          .shares_memory = true});
}

class FinalTiles final : public Membership {
 public:
  using Membership::Membership;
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
    return layered_engine(before_end);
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

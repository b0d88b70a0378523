// The test drives Trainer::commit and Trainer::applied, in place of the built-in loop.
#include <algorithm>
#include <cstddef>
#include <functional>
#include <span>
#include <vector>

#include <gtest/gtest.h>

#include "teson/train/rank_fixture.h"
#include "teson/train/trainer.h"

namespace teson::train {
namespace {

using StepReports = std::vector<job::StepReport>;

// One replica trains three steps. Every element of a step's gradient is 1 + 11 + 21 + 31.
void with_trainer(int shards, const std::function<void(Trainer&, Replica&, StepReports&)>& body) {
  job::Config config;
  config.batch = {.lanes = 4, .microbatches = 1, .sequences = 2, .sequence_length = 8};
  config.train.steps = 3;
  test::on_each_rank(config, shards, [&](Replica& replica) {
    quorum::StartOrder order;
    order.record.epoch = 1;
    order.record.lanes_total = replica.waves();
    order.record.members.emplace_back().lanes = replica.waves();
    Membership membership(order);
    comm::test::TestGroup column(1);
    StepReports reports;
    TrainerOptions options;
    options.connect = [&](const quorum::EpochRecord&, int) {
      return std::move(column.connect(1).front());
    };
    options.events.committed = [&](const job::StepReport& report) { reports.push_back(report); };
    Trainer trainer(replica, membership, options);
    body(trainer, replica, reports);
  });
}

void subtract_gradient(Replica& replica, const float* sum) {
  for (const Shards::Piece& piece : replica.shard().pieces()) {
    const std::span weights(replica.shard().places_of(piece)[0], piece.elements);
    std::ranges::transform(weights, std::span(sum + piece.place, piece.elements), weights.begin(),
                           std::minus());
  }
  ++replica.state().step;
}

TEST(OwnLoop, the_callers_update_is_the_only_one_and_reaches_all_shards) {
  const test::WithoutSharedMemory over_sockets;
  for (const int shards : {1, 2}) {
    with_trainer(shards, [](Trainer& trainer, Replica& replica, StepReports& reports) {
      for (int steps = 0; steps < 3; ++steps) {
        const CommittedStep step = trainer.commit().value().value();
        EXPECT_EQ(step.sum_of_squares, 64 * 64 * (3 * flat_block + 16));
        EXPECT_EQ(step.tokens, 4 * 2 * 8);
        EXPECT_EQ(replica.state().step, steps);
        subtract_gradient(replica, step.sum);
        ASSERT_TRUE(trainer.applied(StepOutcome{.loss = 10.0 + steps}));
      }
      EXPECT_FALSE(trainer.commit().value());
      const std::vector<float> weights = test::weights_of(replica);
      EXPECT_EQ(weights[1000], 1000 - 3 * 64);
      EXPECT_EQ(weights[3 * flat_block], 3 * flat_block - 3 * 64);
      if (!replica.group().leads()) return;
      ASSERT_EQ(reports.size(), 3);
      EXPECT_EQ(reports.back().step.step, 3);
      EXPECT_EQ(reports.back().step.loss, 12);
    });
  }
}

// Trainer goes on in the next epoch after its own `aborted`, but not with a half-updated state.
TEST(OwnLoop, a_failed_update_ends_the_rank_whatever_its_kind) {
  with_trainer(1, [](Trainer& trainer, Replica&, StepReports& reports) {
    ASSERT_TRUE(trainer.commit());
    const Error error{ErrorKind::aborted, "interrupted"};
    EXPECT_EQ(trainer.applied(fail(error)), fail(error));
    EXPECT_TRUE(reports.empty());
  });
}

}  // namespace
}  // namespace teson::train

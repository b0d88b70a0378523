#include "teson/train/recovery/checkpointer.h"

#include <algorithm>
#include <atomic>
#include <numeric>
#include <vector>

#include <gtest/gtest.h>

#include "teson/base/test_folder.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/checkpoint/testing.h"
#include "teson/train/rank_fixture.h"

namespace teson::train {
namespace {

// The disk stalls until the test, or a sign of life from the waiting rank, releases it.
class CheckpointerTest : public ::testing::Test {
 protected:
  struct Releasing final : Membership {
    Releasing() : Membership(std::nullopt) {}
    void add_progress() override {
      is_released = true;
      is_released.notify_all();
    }
    Result<void> check() const override {
      if (is_fenced) return fail(ErrorKind::aborted, "fenced");
      return {};
    }
    std::atomic<bool> is_released = false;
    bool is_fenced = false;
  };

  void SetUp() override {
    disk_.before = [this](int) {
      membership_.is_released.wait(false);
      return 0;
    };
  }

  // Starts a checkpoint, calls `between`, overwrites the weights, and lets the write end.
  template <typename Between>
  Result<std::vector<float>> saved_weights(const Between& between) {
    config_.data.function = "none:needed";
    const auto replica = Replica::create(config_, {}, test::counting_engine, alone_).value();
    const checkpoint::Store store(folder_.path(), disk_);
    checkpoint::AsyncWriter writer(store, 1);
    const TrainerOptions options{.checkpoints = &writer,
                                 .inject = [](std::int64_t, job::FaultPhase) { return false; }};
    Checkpointer checkpointer(*replica, membership_, options);
    checkpointer.start({});
    between(checkpointer);
    std::ranges::fill(replica->state().arrays.front(), -1.0F);
    membership_.add_progress();
    TESON_TRY_VOID(writer.wait());
    TESON_TRY(const auto folder, writer.last()->written);
    return checkpoint::Reader::open(folder).value().read_floats("weights");
  }

  static std::vector<float> first_weights() {
    std::vector<float> weights(3 * flat_block + 16);
    std::iota(weights.begin(), weights.end(), 0.0F);
    return weights;
  }

  const TestFolder folder_;
  const Group alone_;
  job::Config config_;
  Releasing membership_;
  checkpoint::testing::HookedDisk disk_;
};

TEST_F(CheckpointerTest, waits_until_the_writer_has_read_the_live_state) {
  const auto saved = saved_weights([](Checkpointer& each) { EXPECT_TRUE(each.reclaim_state()); });
  EXPECT_TRUE(saved.value() == first_weights());
}

TEST_F(CheckpointerTest, does_not_wait_for_a_staged_checkpoint) {
  config_.checkpoint.every = 1;
  const auto saved = saved_weights([&](Checkpointer& each) {
    EXPECT_TRUE(each.reclaim_state());
    EXPECT_FALSE(membership_.is_released);
  });
  EXPECT_TRUE(saved.value() == first_weights());
}

TEST_F(CheckpointerTest, stops_waiting_with_the_epoch_and_publishes_nothing_after_a_recall) {
  membership_.is_fenced = true;
  const auto saved = saved_weights([](Checkpointer& each) {
    EXPECT_EQ(each.reclaim_state().error().kind, ErrorKind::aborted);
    each.recall_state();
  });
  EXPECT_FALSE(saved);
  EXPECT_TRUE(checkpoint::Store(folder_.path(), disk_).list().value().empty());
}

}  // namespace
}  // namespace teson::train

#include "teson/worker/spike_watch.h"

#include <fstream>

#include <gtest/gtest.h>

#include "teson/checkpoint/async_writer.h"
#include "teson/checkpoint/testing.h"
#include "teson/job/records.h"

namespace teson::worker {
namespace {

class SpikeWatchTest : public ::testing::Test {
 protected:
  using Steps = std::vector<std::uint64_t>;

  SpikeWatchTest() { std::filesystem::create_directories(store_.root()); }

  job::StepRecord record(std::int64_t step) const {
    return {.step = step, .loss = spikes_.contains(step) ? 9.0 : 2.0, .gradient_norm = 1};
  }

  // One life of a worker, with a checkpoint every 10 steps. Returns the checkpoints that are left.
  Steps train(std::int64_t first, std::int64_t last) {
    SpikeWatch watch(store_, metrics_);
    checkpoint::AsyncWriter writer(store_, 1, {}, {},
                                   std::bind_front(&SpikeWatch::annotate, &watch));
    for (std::int64_t step = first; step <= last; ++step) {
      watch.add(record(step));
      if (step % 10 != 0) continue;
      const checkpoint::testing::SmallState state(static_cast<std::uint64_t>(step));
      EXPECT_TRUE(writer.start(state.meta, state.copy()) && writer.wait());
    }
    Steps left;
    const auto entries = store_.list();
    for (const auto& entry : entries.value())
      left.push_back(entry.id.step);
    return left;
  }

  std::set<std::int64_t> spikes_;
  checkpoint::testing::TemporaryFolder folder_;
  checkpoint::testing::HookedDisk disk_;
  const std::filesystem::path metrics_ = folder_.path() / "metrics.jsonl";
  const checkpoint::Store store_{folder_.path() / "checkpoints", disk_};
};

TEST_F(SpikeWatchTest, the_checkpoint_before_the_latest_spike_stays_across_restarts) {
  spikes_ = {40, 125};
  EXPECT_EQ(train(1, 60), (Steps{60, 30}));
  EXPECT_EQ(train(61, 90), (Steps{90, 30}));
  EXPECT_EQ(train(91, 150), (Steps{150, 120}));
}

TEST_F(SpikeWatchTest, a_replacement_learns_of_a_spike_from_the_records) {
  spikes_ = {33};
  EXPECT_EQ(train(1, 34), (Steps{30}));
  for (std::int64_t step = 1; step <= 36; ++step)
    std::ofstream(metrics_, std::ios::app) << job::to_json(record(step)) << '\n';
  EXPECT_EQ(train(37, 60), (Steps{60, 30}));
}

TEST_F(SpikeWatchTest, that_checkpoint_is_the_first_to_go_where_room_is_short) {
  spikes_ = {35};
  ASSERT_EQ(train(1, 50), (Steps{50, 30}));
  disk_.capacity = ~0ULL - disk_.free_bytes(store_.root()).value() + checkpoint::room_needed(0);
  EXPECT_EQ(train(51, 60), (Steps{60}));
}

}  // namespace
}  // namespace teson::worker

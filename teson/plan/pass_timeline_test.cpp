#include "teson/plan/pass_timeline.h"

#include <cstdint>
#include <vector>

#include <gtest/gtest.h>

namespace teson::plan {
namespace {

// Three layers a, b and c of 10 parameters. Each computes for 2 s forward and 4 s backward, and its
// all-gather and its reduce-scatter take 1 s each. All timelines are worked out by hand.
class ThreeLayers : public testing::Test {
 protected:
  PassTimeline run(std::int64_t window) {
    pass_.cuts = cuts_;
    pass_.window = window;
    return simulate_pass(stages_, pass_, costs_);
  }

  std::vector<Stage> stages_ = {{{0}, 2, 4}, {{10}, 2, 4}, {{20}, 2, 4}};
  std::vector<std::int64_t> cuts_ = {0, 10, 20, 30};
  PassCollectives pass_{.trained = 30};
  CollectiveCosts costs_{.gather_s = 0.1, .scatter_s = 0.1};
};

// The all-gathers are a, b, c, b, a, since c stays for the backward pass.
TEST_F(ThreeLayers, expose_all_eight_collectives_without_prefetch) {
  const PassTimeline pass = run(0);
  EXPECT_DOUBLE_EQ(pass.exposed_s, 8);
  EXPECT_EQ(pass.weights, 10);
  EXPECT_EQ(pass.gradients, 10);
}

TEST_F(ThreeLayers, expose_the_first_and_the_last_collective_with_prefetch) {
  for (const bool on_device : {false, true}) {
    pass_.on_device = on_device;
    const PassTimeline pass = run(5);
    EXPECT_DOUBLE_EQ(pass.exposed_s, 2);
    EXPECT_EQ(pass.weights, 20);
    EXPECT_EQ(pass.gradients, 20);
  }
}

TEST_F(ThreeLayers, pay_latency_where_they_wait_and_launches_always) {
  costs_.latency_s = 0.25;
  EXPECT_DOUBLE_EQ(run(5).exposed_s, 2 * 1.25);
  costs_.launch_s = 0.125;
  EXPECT_DOUBLE_EQ(run(5).exposed_s, 2 * 1.25 + 8 * 0.125);
}

TEST_F(ThreeLayers, hide_nothing_in_one_bucket) {
  cuts_ = {0, 30};
  const PassTimeline pass = run(30);
  EXPECT_DOUBLE_EQ(pass.exposed_s, 6);
  EXPECT_EQ(pass.weights, 30);
}

// With 5 s a collective, a, b and c arrive at 5, 10 and 15 s, and b again at 20. The backward pass
// of c ends at 21. The link then carries c's gradient until 26 and a until 31, and b's gradient
// until 36. The backward pass of a ends at 35, and its gradient is sent by 41.
TEST_F(ThreeLayers, queue_on_a_slow_link) {
  costs_.gather_s = costs_.scatter_s = 0.5;
  EXPECT_DOUBLE_EQ(run(5).exposed_s, 41 - 18);
}

// Five all-gathers of 5 s follow each other until 25 s. A device starts all of them at once, but a
// host cannot gather a bucket again before it has dropped it.
TEST_F(ThreeLayers, hold_more_weights_in_a_wider_window) {
  costs_.gather_s = 0.5;
  pass_.scatters = false;
  const PassTimeline host = run(100);
  pass_.on_device = true;
  const PassTimeline device = run(100);
  EXPECT_DOUBLE_EQ(host.exposed_s, 25 + 4 - 18);
  EXPECT_DOUBLE_EQ(device.exposed_s, 25 + 4 - 18);
  EXPECT_EQ(host.weights, 30);
  EXPECT_EQ(device.weights, 50);
}

TEST_F(ThreeLayers, gather_resident_weights_once_or_not_at_all) {
  pass_.gathers = PassCollectives::Gathers::once;
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 3 + 3);
  EXPECT_EQ(run(0).weights, 0);
  pass_.gathers = PassCollectives::Gathers::none;
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 3);
}

TEST_F(ThreeLayers, reduce_no_frozen_bucket_and_gather_none_beyond_the_cuts) {
  pass_.trained = 10;
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 5 + 1);
  cuts_ = {0, 10};
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 1 + 1);
}

// An embedding is not gathered again, and two of its ten parameters are sent, unless the head is
// tied to it: then it stays for the head, and c with it.
TEST_F(ThreeLayers, send_only_the_rows_of_an_untied_embedding) {
  stages_.front().is_lookup = true;
  costs_.looked_up = 2;
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 2 * 0.2 + 3 + 2);
  stages_.push_back({{0}, 2, 4});
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 2 + 3 + 2);
  EXPECT_EQ(run(0).gradients, 20);
}

// One of four workers owns all of a bucket, and so sends four times its even share.
TEST_F(ThreeLayers, are_slower_in_buckets_too_small_to_split) {
  costs_.shards = 4;
  costs_.block = 10;
  EXPECT_DOUBLE_EQ(run(0).exposed_s, 4 * 8);
}

}  // namespace
}  // namespace teson::plan

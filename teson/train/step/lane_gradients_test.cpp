#include "teson/train/step/lane_gradients.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/train/testing.h"

namespace teson::train {
namespace {

constexpr std::size_t elements = 33;

float value_of(int lane, std::size_t i) {
  return static_cast<float>(CounterRandom({static_cast<std::uint64_t>(lane), i}).normal() *
                            std::pow(10.0, lane % 5));
}

// The definition, written once more: the sum of a node is its left half plus its right half; an
// empty half is skipped.
float tree_sum(int first, int width, int lanes, std::size_t i) {
  if (width == 1) return value_of(first, i);
  const float left = tree_sum(first, width / 2, lanes, i);
  if (first + width / 2 >= lanes) return left;
  return left + tree_sum(first + width / 2, width / 2, lanes, i);
}

void compute(LaneGradients& gradients, int lane) {
  gradients.begin_lane();
  float* buffer = gradients.open_lane();
  for (std::size_t i = 0; i < elements; ++i)
    buffer[i] = value_of(lane, i);
  gradients.finish_lane(lane);
}

// Has room for a fixed number of buffers.
struct SmallMemory final : LaneMemory {
  explicit SmallMemory(std::uint64_t buffers) : room(buffers) {}

  Array take() override {
    EXPECT_GT(room--, 0U);
    return {new float[elements], [this](const float* buffer) {
              delete[] buffer;
              ++room;
            }};
  }
  Array offload_if_full(float* buffer) override {
    if (room > 0) return {};
    Array copy = host_arrays({})->allocate(elements);
    std::copy_n(buffer, elements, copy.get());
    return copy;
  }

  std::uint64_t room;
};

class LaneGradientsTest : public testing::Test {
 protected:
  const std::unique_ptr<Arrays> arrays_ = host_arrays(test::serial_kernels());
};

TEST_F(LaneGradientsTest, a_dropped_lane_gives_its_buffer_to_the_node_that_it_has_offloaded) {
  SmallMemory memory(1);
  LaneGradients gradients(*arrays_, elements, 8, &memory);
  compute(gradients, 0);
  compute(gradients, 5);
  ASSERT_EQ(gradients.begin_lane(), nullptr);
  EXPECT_EQ(memory.room, 1U);
  float* const only = gradients.open_lane();
  std::fill_n(only, elements, 0.0F);
  gradients.drop_lane();
  EXPECT_EQ(gradients.offloaded(), std::vector({true, false}));
  EXPECT_EQ(gradients.parts()[0][3], value_of(0, 3));
  EXPECT_EQ(only[3], value_of(5, 3));
}

TEST_F(LaneGradientsTest, any_order_of_lanes_gives_the_bits_of_the_tree) {
  for (int lanes = 1; lanes <= 13; ++lanes) {
    int width = 1;
    while (width < lanes)
      width *= 2;
    for (std::uint64_t seed = 0; seed < 6; ++seed) {
      std::vector<int> order(static_cast<std::size_t>(lanes));
      for (int lane = 0; lane < lanes; ++lane)
        order[static_cast<std::size_t>(lane)] = lane;
      CounterRandom random({seed, static_cast<std::uint64_t>(lanes)});
      for (std::size_t i = order.size(); i > 1; --i)
        std::swap(order[i - 1], order[random.below(i)]);
      SmallMemory memory(seed % 3);
      LaneGradients gradients(*arrays_, elements, lanes, memory.room > 0 ? &memory : nullptr);
      for (const int lane : order)
        compute(gradients, lane);
      ASSERT_EQ(gradients.nodes(), std::vector{root_of(lanes)});
      for (std::size_t i = 0; i < elements; ++i) {
        ASSERT_EQ(gradients.parts()[0][i], tree_sum(0, width, lanes, i))
            << lanes << " lanes, element " << i;
      }
    }
  }
}

TEST_F(LaneGradientsTest, ranges_that_are_merged_early_have_their_final_bits_at_once) {
  LaneGradients gradients(*arrays_, elements, 8);
  for (const int lane : {0, 1, 3, 6})
    compute(gradients, lane);
  for (const bool is_dropped : {true, false}) {
    float* const buffer = gradients.begin_lane();
    for (std::size_t i = 0; i < elements; ++i)
      buffer[i] = value_of(2, i);
    const std::vector<float*> parts = gradients.parts_after(2);
    gradients.merge_early(2, 20, 30);
    gradients.merge_early(2, 7, 20);
    for (std::size_t i = 7; i < 30; ++i)
      EXPECT_EQ(parts.front()[i], tree_sum(0, 4, 8, i)) << i;
    if (is_dropped) {
      gradients.drop_lane();
      continue;
    }
    gradients.finish_lane(2);
    EXPECT_EQ(gradients.parts(), parts);
    for (std::size_t i = 0; i < elements; ++i)
      EXPECT_EQ(parts.front()[i], tree_sum(0, 4, 8, i)) << i;
  }
}

TEST_F(LaneGradientsTest, holds_what_was_finished_in_the_fewest_nodes) {
  LaneGradients gradients(*arrays_, elements, 8);
  for (const int lane : {2, 3, 7})
    compute(gradients, lane);
  EXPECT_EQ(gradients.nodes(), cover_of({2, 3, 7}, 8));
  for (int lane = 0; lane < 8; ++lane)
    EXPECT_EQ(gradients.holds(lane), lane == 2 || lane == 3 || lane == 7) << lane;
  gradients.clear();
  EXPECT_TRUE(gradients.nodes().empty());
}

TEST_F(LaneGradientsTest, a_dropped_lane_leaves_no_trace) {
  LaneGradients gradients(*arrays_, elements, 4);
  gradients.begin_lane();
  gradients.drop_lane();
  compute(gradients, 1);
  EXPECT_EQ(gradients.nodes(), cover_of({1}, 4));
}

}  // namespace
}  // namespace teson::train

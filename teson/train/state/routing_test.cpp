#include "teson/train/state/routing.h"

#include <array>
#include <cmath>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

TEST(Routing, loads_are_relative_to_an_even_share_of_their_own_layer) {
  const std::array<std::size_t, 3> experts{4, 2, 2};
  const std::array<float, 10> routing{9, 3, 10, 2, 2, 2, 0, 0, 100, 700};
  ASSERT_EQ(routing_elements(experts), routing.size());
  job::StepRecord record;
  record_routing<float>(routing, experts, record);
  EXPECT_EQ(record.router_aux_loss, 3);
  EXPECT_EQ(record.expert_load_max, 2.5);
  EXPECT_EQ(record.expert_load_min, 0.25);
}

TEST(Routing, a_step_without_tokens_or_auxiliary_loss_has_no_figures) {
  job::StepRecord record;
  record_routing<float>(std::array<float, 4>{}, std::array<std::size_t, 1>{2}, record);
  EXPECT_TRUE(std::isnan(record.router_aux_loss) && std::isnan(record.expert_load_max));
}

}  // namespace
}  // namespace teson::train

#include "teson/controller/control/node_shortage.h"

#include <gtest/gtest.h>

namespace teson::controller {
namespace {

TEST(NodeShortage, table) {
  using enum hosts::Scheduler::Renewal;
  const std::tuple<const char*, NodeShortage, Remedy> rows[] = {
      {"SLURM, and the others train", {.has_quorum = true, .renewal = requeue}, Remedy::requeue},
      {"SLURM, and the only replica is down",
       {.is_stuck = true, .renewal = requeue},
       Remedy::requeue},
      {"a spare is still being checked", {.may_improve = true, .renewal = requeue}, Remedy::wait},
      {"Kubernetes", {.may_improve = true, .has_bad_hosts = true, .renewal = grow}, Remedy::grow},
      {"Kubernetes replaces a lost pod itself", {.renewal = grow}, Remedy::wait},
      {"a few of many nodes are bad",
       {.nodes = 64, .suspects = 7, .renewal = requeue},
       Remedy::requeue},
      {"it fails on node after node", {.suspects = 3, .renewal = requeue}, Remedy::fail},
      {"the user's allocation, and the others train",
       {.has_quorum = true, .renewal = none},
       Remedy::wait},
      {"the user's allocation, and nobody trains", {.renewal = none}, Remedy::fail},
      {"ssh, and a lost host may return", {}, Remedy::wait},
      {"ssh, and nothing starts", {.is_stuck = true}, Remedy::fail}};
  for (const auto& [name, shortage, remedy] : rows)
    EXPECT_EQ(choose_remedy(shortage), remedy) << name;
}

TEST(NodeShortage, a_job_does_not_fail_while_its_minimum_fits_on_the_healthy_hosts) {
  NodeShortage shortage{.nodes = 4, .is_stuck = true, .suspects = 2, .has_room_for_quorum = true};
  EXPECT_EQ(choose_remedy(shortage), Remedy::wait);
  shortage.renewal = hosts::Scheduler::Renewal::none;
  EXPECT_EQ(choose_remedy(shortage), Remedy::wait);
  shortage.renewal = hosts::Scheduler::Renewal::requeue;
  EXPECT_EQ(choose_remedy(shortage), Remedy::requeue);
  shortage.supply = hosts::Scheduler::Supply::too_few;
  EXPECT_EQ(choose_remedy(shortage), Remedy::wait);
  shortage.suspects = 3;  // it fails on host after host
  EXPECT_EQ(choose_remedy(shortage), Remedy::fail);
}

TEST(NodeShortage, a_small_cluster_is_not_waited_for_without_end) {
  using enum hosts::Scheduler::Renewal;
  using enum hosts::Scheduler::Supply;
  using namespace std::chrono_literals;
  const std::tuple<const char*, NodeShortage, Remedy> rows[] = {
      {"it fails on both nodes, and there are others",
       {.nodes = 2, .suspects = 2, .renewal = requeue, .stalled = 0s},
       Remedy::requeue},
      {"it fails on both nodes, and the others are down",
       {.nodes = 2, .suspects = 2, .renewal = requeue, .stalled = 0s, .supply = down},
       Remedy::fail},
      {"the partition is too small without the bad node",
       {.nodes = 2, .suspects = 1, .renewal = requeue, .supply = too_few},
       Remedy::fail},
      {"the same, but the others train",
       {.has_quorum = true, .renewal = requeue, .supply = too_few},
       Remedy::wait},
      {"a lost node may return", {.renewal = requeue, .supply = down}, Remedy::requeue},
      {"new pods may still come",
       {.has_bad_hosts = true, .renewal = grow, .stalled = 29min},
       Remedy::grow},
      {"none has come", {.has_bad_hosts = true, .renewal = grow, .stalled = 30min}, Remedy::fail}};
  for (const auto& [name, shortage, remedy] : rows)
    EXPECT_EQ(choose_remedy(shortage), remedy) << name;
}

}  // namespace
}  // namespace teson::controller

#include "teson/controller/control/scaling.h"

#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

class ScalingTest : public testing::Test {
 protected:
  using Slot = Scaling::Slot;
  using Slots = std::vector<Slot>;
  static constexpr Slot vacant{};
  static constexpr Slot down{.state = Slot::State::down};
  static constexpr Slot starting{.state = Slot::State::starting};
  static constexpr Slot training{.state = Slot::State::training};
  static constexpr Slot drained{.state = Slot::State::training, .is_drained = true};
  static constexpr Slot leaving{.state = Slot::State::training, .is_leaving = true};

  // The job has 8 waves.
  Scaling make(int replicas, int nodes, int gpus = 0) {
    config_.batch.lanes = 16;
    config_.cluster.shards = 2;
    config_.cluster.replicas = replicas;
    return {config_, nodes, gpus};
  }
  static std::string refusal(const Result<void>& result) {
    return result || result.error().kind != ErrorKind::invalid ? "" : result.error().message;
  }

  job::Config config_;
  const Scaling::Fleet fleet_{.hosts = {"a", "b", "c"}};
};

TEST_F(ScalingTest, fills_the_lowest_vacant_slots_as_far_as_hosts_have_room) {
  Scaling scaling = make(2, 2);
  ASSERT_TRUE(scaling.scale(5, fleet_));
  EXPECT_THAT(scaling.next(Slots{training, vacant, training}, 4).add, ElementsAre(1, 3));
  EXPECT_THAT(scaling.next(Slots{training, down}, 2).add, IsEmpty()) << "it keeps its place";
  EXPECT_EQ(scaling.size_of(Slots{training, starting}).waiting, 3);
}

TEST_F(ScalingTest, gives_up_replicas_without_the_state_first) {
  Scaling scaling = make(4, 0);
  ASSERT_TRUE(scaling.scale(1, {}));
  const auto commands = scaling.next(Slots{down, starting, training, training}, 0);
  EXPECT_THAT(commands.vacate, ElementsAre(0));
  EXPECT_THAT(commands.leave, ElementsAre(1, 3));
  EXPECT_THAT(commands.holders, ElementsAre(2));
}

TEST_F(ScalingTest, a_replica_that_leaves_is_no_holder_and_keeps_its_gpus_until_it_has_gone) {
  const Scaling scaling = make(2, 0);
  const auto commands = scaling.next(Slots{training, leaving}, 0);
  EXPECT_THAT(commands.holders, ElementsAre(0));
  EXPECT_THAT(commands.add, IsEmpty());
  EXPECT_THAT(scaling.next(Slots{training, vacant}, 0).add, ElementsAre(1));
}

TEST_F(ScalingTest, a_drained_replica_trains_until_its_successor_has_the_state) {
  Scaling scaling = make(1, 1);
  ASSERT_TRUE(scaling.drain("a", fleet_));
  EXPECT_THAT(scaling.next(Slots{drained}, 4).add, ElementsAre(1));
  EXPECT_THAT(scaling.next(Slots{drained}, 4).leave, IsEmpty());
  EXPECT_THAT(scaling.next(Slots{drained, starting}, 2).leave, IsEmpty());
  EXPECT_THAT(scaling.next(Slots{drained, training}, 2).leave, ElementsAre(0));
}

TEST_F(ScalingTest, without_a_spare_a_drained_replica_just_leaves) {
  Scaling scaling = make(3, 3);
  ASSERT_TRUE(scaling.drain("b", fleet_));
  const auto commands = scaling.next(Slots{training, drained, training}, 0);
  EXPECT_THAT(commands.leave, ElementsAre(1));
  EXPECT_THAT(commands.add, IsEmpty());
  EXPECT_EQ(scaling.replicas_on(fleet_), 2);
  ASSERT_TRUE(scaling.undrain("b"));
  EXPECT_EQ(scaling.replicas_on(fleet_), 3);
}

TEST_F(ScalingTest, a_kubernetes_node_stands_for_its_pods) {
  Scaling scaling = make(3, 3);
  ASSERT_TRUE(scaling.drain("n1", {.hosts = {"n1/job-0", "n1/job-1", "n10/job-2"}}));
  EXPECT_THAT(scaling.drained(), ElementsAre("n1/job-0", "n1/job-1"));
  EXPECT_THAT(scaling.drain_newcomers({.hosts = {"n1/job-0", "n1/job-3", "n10/job-4"}}),
              ElementsAre("n1/job-3"));
  ASSERT_TRUE(scaling.undrain("n1"));
  EXPECT_THAT(scaling.drain_newcomers({.hosts = {"n1/job-5"}}), IsEmpty());
}

TEST_F(ScalingTest, an_unhealthy_spare_is_no_room) {
  const Scaling::Fleet fleet{.hosts = {"a", "b"}, .is_allocation = true, .unusable = {"b"}};
  EXPECT_THAT(refusal(make(1, 1).drain("a", fleet)), HasSubstr("room for no replica"));
  EXPECT_THAT(refusal(make(1, 1).scale(2, fleet)), HasSubstr("room for 1 replica"));
}

TEST_F(ScalingTest, hosts_take_more_workers_only_on_free_gpus) {
  Scaling cpus = make(2, 2);
  Scaling gpus = make(2, 2, 5);
  ASSERT_TRUE(cpus.scale(5, fleet_) && gpus.scale(5, fleet_));
  EXPECT_EQ(cpus.nodes_for(5), 5);
  EXPECT_EQ(gpus.workers_per_host(), 4);
  EXPECT_EQ(gpus.nodes_for(5), 3);
  EXPECT_THAT(refusal(make(2, 0, 5).scale(3, {})), HasSubstr("3 replicas need 6 GPUs"));
}

TEST_F(ScalingTest, starts_with_the_replicas_that_the_first_nodes_hold) {
  EXPECT_EQ(make(8, 4).first_replicas(3), 6);
  EXPECT_EQ(make(2, 4).first_replicas(3), 1) << "a replica spans two nodes";
  EXPECT_EQ(make(5, 4).first_replicas(4), 5);
}

TEST_F(ScalingTest, refuses_what_cannot_be_done) {
  Scaling scaling = make(3, 3);
  EXPECT_THAT(refusal(scaling.scale(0, fleet_)), HasSubstr("cluster.min_replicas = 1"));
  EXPECT_THAT(refusal(scaling.scale(9, fleet_)), HasSubstr("at most 8 replicas"));
  EXPECT_THAT(refusal(scaling.scale(4, {fleet_.hosts, /*is_allocation=*/true})),
              HasSubstr("room for 3 replicas, and SLURM cannot add nodes"));
  EXPECT_THAT(refusal(scaling.drain("d", fleet_)), HasSubstr("its hosts: a, b, c"));
  EXPECT_THAT(refusal(scaling.undrain("a")), HasSubstr("not drained"));
  ASSERT_TRUE(scaling.drain("a", fleet_) && scaling.drain("b", fleet_));
  EXPECT_THAT(refusal(scaling.drain("c", fleet_)), HasSubstr("room for no replica"));
  EXPECT_THAT(scaling.drained(), ElementsAre("a", "b"));
  EXPECT_EQ(scaling.replicas(), 3);
  config_.train.mode = job::Mode::elastic;
  EXPECT_THAT(refusal(scaling.scale(2, fleet_)), HasSubstr("elastic"));
}

}  // namespace
}  // namespace teson::controller

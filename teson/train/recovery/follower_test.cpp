#include "teson/train/recovery/follower.h"

#include <chrono>
#include <cmath>
#include <limits>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include <gtest/gtest.h>

#include "teson/base/test_folder.h"
#include "teson/train/rank_fixture.h"
#include "teson/train/recovery/donor.h"

namespace teson::train {
namespace {

/// Replicas of one rank, which apply made-up gradients, and one that follows them.
class FollowerTest : public ::testing::Test {
 protected:
  struct Member {
    std::unique_ptr<Replica> replica;
    std::unique_ptr<Donor> donor;
  };

  void SetUp() override {
    config_.data.function = "none:needed";
    config_.optimizer.groups = {"b method=sgd learning_rate=0.01"};
    own_ = make_replica();
    follower_ = std::make_unique<Follower>(*own_, catch_up_channel("job", ""));
    for (const std::uint64_t instance : {1U, 2U}) {
      Member& member = members_[instance];
      member.replica = make_replica();
      const std::string path = folder_.path() / std::to_string(instance);
      member.donor = comm::test::must(Donor::listen(net::Address::parse("unix:" + path).value(),
                                                    catch_up_channel("job", ""), *member.replica));
      member.donor->offer();
      addresses_[instance] = member.donor->address();
    }
    step();
    follower_->set_donors(addresses_);
  }

  std::unique_ptr<Replica> make_replica() {
    return comm::test::must(Replica::create(config_, {}, test::counting_engine, alone_));
  }

  void step(bool is_finite = true) {
    for (auto& [instance, member] : members_) {
      Replica& replica = *member.replica;
      std::vector<float> sum(replica.shard().buffer().elements());
      for (std::size_t i = 0; i < sum.size(); ++i)
        sum[i] = std::sin(static_cast<float>(i) + static_cast<float>(replica.state().step));
      const float loss = is_finite ? 1 : std::numeric_limits<float>::infinity();
      replica.shard().buffer().write_totals({.loss = loss, .targets = 2}, sum.data());
      const double squares = replica.optimizer().sum_of_squares(sum.data()).value();
      member.donor->before_update();
      const StepOutcome outcome = replica.optimizer().apply(sum.data(), squares, 4096).value();
      replica.state().chain = 100 + static_cast<std::uint64_t>(replica.state().step);
      member.donor->after_update(sum.data(), outcome.update, false, [] {});
    }
  }

  void expect_level() {
    const TrainingState& theirs = members_.begin()->second.replica->state();
    const Instant end = now() + std::chrono::minutes(1);
    while (!follower_->take_counters(theirs.step, theirs.chain) && now() < end) {
      follower_->connect();
      ASSERT_TRUE(follower_->advance());
    }
    const TrainingState& ours = own_->state();
    EXPECT_EQ(ours.step, theirs.step);
    EXPECT_EQ(ours.tokens, theirs.tokens);
    EXPECT_EQ(ours.updates, theirs.updates);
    EXPECT_EQ(ours.skipped_in_a_row, theirs.skipped_in_a_row);
    for (std::size_t i = 0; i < ours.arrays.size(); ++i)
      EXPECT_TRUE(std::ranges::equal(ours.arrays[i], theirs.arrays[i])) << "array " << i;
  }

  TestFolder folder_;
  job::Config config_;
  Group alone_;
  std::map<std::uint64_t, Member> members_;
  std::map<std::uint64_t, std::string> addresses_;
  std::unique_ptr<Replica> own_;
  std::unique_ptr<Follower> follower_;
};

TEST_F(FollowerTest, it_has_the_donors_bits_after_every_step) {
  expect_level();
  for (const bool is_finite : {true, false, true, true}) {
    step(is_finite);
    expect_level();
  }
  EXPECT_EQ(follower_->schedule().advice(), CatchUpSchedule::Advice::enter);
}

// Whole slices would overwrite the mark.
TEST_F(FollowerTest, slices_that_it_has_get_only_the_gradient) {
  expect_level();
  own_->state().arrays[0][0] += 1024;
  step();
  const TrainingState& theirs = members_.at(1).replica->state();
  while (!follower_->take_counters(theirs.step, theirs.chain))
    ASSERT_TRUE(follower_->advance());
  EXPECT_NEAR(own_->state().arrays[0][0] - theirs.arrays[0][0], 1024, 1);
}

TEST_F(FollowerTest, missed_steps_and_dead_donors_cost_only_another_copy) {
  expect_level();
  step();
  step();
  expect_level();
  members_.erase(1);
  step();
  expect_level();
}

TEST_F(FollowerTest, another_history_is_not_taken) {
  expect_level();
  EXPECT_FALSE(follower_->take_counters(1, 5));
  EXPECT_FALSE(follower_->take_counters(2, 102));
}

TEST_F(FollowerTest, donors_send_nothing_during_their_all_reduce) {
  {
    const Donor::Hold first(members_.at(1).donor.get()), second(members_.at(2).donor.get());
    for (int turn = 0; turn < 20; ++turn) {
      follower_->connect();
      ASSERT_TRUE(follower_->advance());
    }
    EXPECT_EQ(follower_->schedule().missing_bytes(1), follower_->schedule().state_bytes());
  }
  expect_level();
}

}  // namespace
}  // namespace teson::train

#include "teson/train/script/agreement.h"

#include <string>
#include <thread>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"

namespace teson::train {
namespace {

struct UnusedScript final : Script {
  Result<std::string> compute(const Item&) override { return {}; }
  Result<StepMetrics> take_gradient(const float*, const Values&) override { return {}; }
  Result<Claims> digests(bool) override { return {}; }
  Result<void> save(const Allocate&) override { return {}; }
  Result<std::string> weights_sha256() override { return {}; }
};

struct Claimant {
  Round round{.claims = "call\ttrain.py:7\nthe code\tf()\n", .items = {1, 2}};
  Claims digests = "model\t1\noptimizer\t2\n";
  std::int64_t joined_at = 0;
  Result<void> result;
};

// A leader and another worker compare their claims after step 5.
class AgreementTest : public testing::Test {
 protected:
  void compare() {
    comm::test::TestGroup sockets(2);
    auto communicators = sockets.connect(1);
    const auto work = [&](std::size_t rank, Claimant& self) {
      const job::Config config;
      const Group group;
      const auto arrays = host_arrays({});
      UnusedScript script;
      ScriptReplica replica(config, group, *arrays, script);
      replica.state().step = self.joined_at;
      Membership membership(quorum::StartOrder{});
      Holders holders(replica, membership, [&](const quorum::EpochRecord&, int) {
        return std::move(communicators[rank]);
      });
      ASSERT_TRUE(holders.wait_for_epoch() && holders.connect() && holders.meet());
      self.result = expect_agreement(holders, self.round, self.digests, 5);
    };
    const std::jthread thread([&] { work(0, leader_); });
    work(1, other_);
  }

  std::string refusal() {
    compare();
    if (leader_.result || other_.result) return "no refusal";
    EXPECT_EQ(leader_.result.error().kind, ErrorKind::aborted);
    EXPECT_EQ(other_.result.error().kind, ErrorKind::invalid);
    return other_.result.error().message;
  }

  Claimant leader_, other_;
};

TEST_F(AgreementTest, a_worker_at_another_call_is_told_both_places) {
  other_.round.claims = "call\ttrain.py:9\nthe code\tg()\n";
  EXPECT_THAT(refusal(), testing::HasSubstr("after step 5: this worker is at train.py:9, and the "
                                            "leader at train.py:7."));
}

TEST_F(AgreementTest, a_call_that_has_only_moved_in_its_file_is_the_same) {
  other_.round.claims = "call\ttrain.py:9\nthe code\tf()\n";
  EXPECT_EQ(claims_digest(other_.round), claims_digest(leader_.round));
  other_.round.claims += "the file\tother.py\n";
  leader_.round.claims += "the file\ttrain.py\n";
  EXPECT_THAT(refusal(), testing::HasSubstr("They differ in the file."));
}

TEST_F(AgreementTest, a_stop_is_not_the_end) {
  leader_.round = {.kind = Round::Kind::stop, .claims = "call\ta stop\n"};
  other_.round = {.kind = Round::Kind::end, .claims = "call\tthe end\n"};
  EXPECT_THAT(refusal(), testing::HasSubstr("is at the end, and the leader at a stop."));
}

TEST_F(AgreementTest, other_items_are_named) {
  other_.round.items = {1, 3};
  EXPECT_THAT(refusal(), testing::HasSubstr("differs from the leader in the items."));
  other_.round.items = {1};
  EXPECT_THAT(refusal(), testing::HasSubstr("differs from the leader in the number of items."));
}

TEST_F(AgreementTest, tensors_that_differ_after_a_join_are_named) {
  other_.joined_at = 3;
  other_.digests = "model\t1\noptimizer\t3\n";
  EXPECT_THAT(refusal(), testing::HasSubstr(
                             "at train.py:7, this worker differs from the leader in optimizer"));
}

TEST_F(AgreementTest, tensors_of_workers_that_ran_side_by_side_are_left_to_the_vote) {
  other_.digests = "model\t4\noptimizer\t2\n";
  for (const auto kind : {Round::Kind::step, Round::Kind::stop, Round::Kind::end}) {
    leader_.round.kind = other_.round.kind = kind;
    compare();
    EXPECT_TRUE(leader_.result && other_.result);
  }
}

}  // namespace
}  // namespace teson::train

#include "teson/train/script/rounds.h"

#include <algorithm>
#include <memory>
#include <string>
#include <thread>
#include <utility>

#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"
#include "teson/profile/recorder.h"

namespace teson::train {
namespace {

struct ConstantScript final : Script {
  Result<std::string> compute(const Item& item) override {
    if (item.gradient != nullptr) std::fill_n(item.gradient, flat_alignment, 1.0F);
    return std::string(500, 'v');
  }
  Result<StepMetrics> take_gradient(const float*, const Values&) override { return {}; }
  Result<Claims> digests(bool) override { return {}; }
  Result<void> save(const Allocate&) override { return {}; }
  Result<std::string> weights_sha256() override { return {}; }
};

struct OneVoter final : Membership {
  OneVoter() : Membership(order()) {}
  bool votes() const override { return true; }

  static quorum::StartOrder order() {
    quorum::StartOrder order;
    order.record.epoch = 1;
    order.record.lanes_total = 1;
    order.record.members.emplace_back().lanes = 1;
    return order;
  }
};

// Returns the exchanges that a round makes, not counting the sum of the gradient.
std::ptrdiff_t exchanges_in(Rounds& rounds, const Round& round) {
  const auto recorder = std::make_shared<profile::Recorder>();
  const profile::Recorder::Use use(*recorder);
  EXPECT_TRUE(rounds.run(round));
  const profile::Recording recording = recorder->finish({});
  return std::ranges::count_if(recording.spans, [&](const profile::Span& span) {
    return span.kind == profile::Kind::collective && recording.texts[span.name] != "all-reduce";
  });
}

TEST(RoundsTest, the_shards_of_one_replica_need_few_exchanges_in_an_ordinary_step) {
  comm::test::TestGroup sockets(2);
  auto communicators = sockets.connect(1);
  const auto work = [&](std::size_t rank) {
    job::Config config;
    config.cluster.shards = 2;
    config.batch.lanes = 2;
    const Group group(std::move(communicators[rank]));
    const auto arrays = host_arrays({});
    ConstantScript script;
    ScriptReplica replica(config, group, *arrays, script);
    OneVoter membership;
    comm::test::TestGroup column(1);
    Rounds rounds(replica, membership, {},
                  [&](const quorum::EpochRecord&, int) { return std::move(column.connect(1)[0]); });
    const Round load{.kind = Round::Kind::load, .claims = "call\tload\n", .items = {0, 0}};
    const Round step{.kind = Round::Kind::step,
                     .claims = "call\tstep\n",
                     .items = {1, 2},
                     .elements = flat_alignment};
    ASSERT_TRUE(rounds.begin() && rounds.run(load) && rounds.run(step));

    EXPECT_EQ(exchanges_in(rounds, load), 2);  // the claims and the values
    // The claims, the lane, the values, the digests and the outcome. The leader also votes.
    EXPECT_EQ(exchanges_in(rounds, step), group.leads() ? 6 : 5);
  };
  const std::jthread leader(work, 0);
  work(1);
}

}  // namespace
}  // namespace teson::train

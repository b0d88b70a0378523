#include <set>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/torchrun/nodes.h"
#include "teson/torchrun/pace.h"
#include "teson/torchrun/pairing.h"

namespace teson::torchrun {
namespace {

using testing::ElementsAre;

std::set<int> blamed_among(int nodes, const auto& rate_of) {
  Pairing pairing;
  for (int node = 0; node < nodes; ++node)
    pairing.add(node);
  for (auto pairs = pairing.next_round(); !pairs.empty(); pairs = pairing.next_round()) {
    std::set<int> busy;
    for (const auto& [one, other] : pairs) {
      EXPECT_TRUE(busy.insert(one).second && busy.insert(other).second);
      pairing.measured({one, other}, rate_of(one, other));
    }
  }
  std::set<int> blamed;
  for (int node = 0; node < nodes; ++node)
    if (pairing.is_bad(node)) blamed.insert(node);
  return blamed;
}

TEST(Pairing, dead_and_slow_links_are_found_wherever_they_are) {
  for (int nodes = 3; nodes <= 9; ++nodes) {
    for (int choice = 0; choice < nodes * nodes; ++choice) {
      const std::set bad{choice / nodes, choice % nodes};
      if (2 * std::ssize(bad) >= nodes) continue;
      for (const double low : {0, 10}) {
        const auto rate = [&](int one, int other) {
          return bad.contains(one) || bad.contains(other) ? low : 100 + 10 * one;
        };
        const std::set<int> blamed = blamed_among(nodes, rate);
        EXPECT_THAT(blamed, testing::IsSubsetOf(bad));
        // Two slow nodes can slow down most of the first pairs, whose rate is then typical.
        const bool may_hide = low > 0 && bad.size() > 1 && nodes < 8;
        EXPECT_TRUE(may_hide || blamed == bad) << nodes << " nodes, choice " << choice;
      }
    }
  }
}

TEST(Pairing, nobody_is_blamed_if_all_pairs_fail_or_only_one) {
  for (int nodes = 1; nodes <= 9; ++nodes) {
    EXPECT_THAT(blamed_among(nodes, [](int, int) { return 0; }), ElementsAre());
    EXPECT_THAT(blamed_among(nodes, [](int one, int other) { return one + other == 1 ? 0 : 9; }),
                ElementsAre());
  }
}

TEST(NodeRanks, follow_the_given_ranks_or_else_the_names) {
  EXPECT_THAT(rank_nodes({{"n10"}, {"n2"}, {"n9"}}, {}), ElementsAre(1, 2, 0));
  EXPECT_THAT(rank_nodes({{"a", 2}, {"b", 0}, {"c", 1}}, {}), ElementsAre(1, 2, 0));
  EXPECT_THAT(rank_nodes({{"a", 0}, {"c", 2}, {"spare", 3}}, {}), ElementsAre(0, 2, 1));
}

TEST(NodeRanks, survivors_keep_theirs) {
  const std::vector<NodeName> before{{"b"}, {"c"}, {"d"}};
  EXPECT_THAT(rank_nodes({{"d"}, {"b"}, {"a"}}, before), ElementsAre(1, 2, 0));
  EXPECT_THAT(rank_nodes({{"c"}, {"d"}}, before), ElementsAre(1, 0));
}

// The seconds after which a stall of two ranks is ended, or 0 if it survives half an hour.
int seconds_to_hang(HangLimit& limit, int step, Collectives::Stuck one, Collectives::Stuck other) {
  Stalls stalls;
  for (int tick = 0; tick < 3600; ++tick) {
    if (!stalls.tick()) continue;
    stalls.on_answer(0, {.stuck = one});
    stalls.on_answer(1, {.stuck = other});
    (void)stalls.judge(1);
    if (limit.judge_training(stalls, step) != HangLimit::Hang::none) return tick / 2;
  }
  return 0;
}

TEST(HangLimit, doubles_at_one_step_and_spares_ranks_outside_a_step) {
  using enum Collectives::Stuck;
  HangLimit limit(std::nullopt);
  EXPECT_EQ(seconds_to_hang(limit, 7, in_pass, in_step), 120);
  EXPECT_EQ(seconds_to_hang(limit, 7, in_pass, in_pass), 240);
  EXPECT_EQ(seconds_to_hang(limit, 8, in_pass, in_pass), 120);
  EXPECT_EQ(seconds_to_hang(limit, 9, in_pass, no), 0);
  EXPECT_EQ(seconds_to_hang(limit, 9, in_step, in_step), 0);
  HangLimit never(Duration::zero());
  EXPECT_EQ(seconds_to_hang(never, 7, in_pass, in_pass), 0);
}

// The seconds after which a start without a step is ended, or 0 if it survives ten hours.
int seconds_to_hang_at_start(HangLimit& limit, bool is_resting, bool has_recorded_step = true) {
  Stalls stalls;
  stalls.set_resting(is_resting);
  for (int tick = 1; tick <= 72000; ++tick) {
    if (!stalls.tick()) continue;
    if (!is_resting) stalls.on_answer(0, {});  // A resting rank need not have imported torch.
    (void)stalls.judge(0);
    if (limit.judge_start(stalls, has_recorded_step) != HangLimit::Hang::none) return tick / 2;
  }
  return 0;
}

TEST(HangLimit, covers_the_first_start_but_lets_a_slow_one_finish) {
  HangLimit limit(std::chrono::seconds(10));
  EXPECT_EQ(seconds_to_hang_at_start(limit, true), 10);
  EXPECT_EQ(seconds_to_hang_at_start(limit, true), 40);
  EXPECT_EQ(seconds_to_hang_at_start(limit, false), 1800);
  EXPECT_EQ(seconds_to_hang_at_start(limit, false), 7200);
  HangLimit after_a_step(std::chrono::seconds(10));
  after_a_step.on_first_step(std::chrono::seconds(100), 1);
  EXPECT_EQ(seconds_to_hang_at_start(after_a_step, true), 300);
  HangLimit automatic(std::nullopt);
  EXPECT_EQ(seconds_to_hang_at_start(automatic, true), 0);
}

TEST(HangLimit, ends_only_an_idle_start_while_the_run_has_no_step) {
  HangLimit limit(std::chrono::seconds(10));
  EXPECT_EQ(seconds_to_hang_at_start(limit, false, /*has_recorded_step=*/false), 0);
  EXPECT_EQ(seconds_to_hang_at_start(limit, true, /*has_recorded_step=*/false), 10);
  EXPECT_EQ(seconds_to_hang_at_start(limit, false, /*has_recorded_step=*/false), 0);
}

TEST(Slowdown, is_reported_once_and_evaluations_are_none) {
  Slowdown slowdown;
  std::vector<double> found;
  for (int step = 0; step < 2000; ++step) {
    const double usual = step < 1000 ? 1 : 3;
    if (const auto factor = slowdown.on_step(step % 5 == 0 ? 300 : usual)) found.push_back(*factor);
  }
  EXPECT_THAT(found, ElementsAre(3));
}

}  // namespace
}  // namespace teson::torchrun

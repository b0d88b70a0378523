#include <string>
#include <vector>

#include <gtest/gtest.h>

#include "teson/controller/telemetry/stack_groups.h"
#include "teson/torchrun/failures.h"
#include "teson/torchrun/resume_check.h"
#include "teson/torchrun/stalls.h"

namespace teson::torchrun {
namespace {

TEST(StackGroups, the_rarest_place_comes_first) {
  EXPECT_EQ(
      controller::group_stacks({{0, "a\nb"}, {1, "a\nb"}, {2, "a\nb"}, {3, "c"}, {4, "a\nb"}}),
      "rank 3:\n  c\nranks 0-2, 4:\n  a\n  b\n");
}

TEST(Torchrun, a_victim_that_reports_first_is_not_blamed) {
  using Kind = RankFailure::Kind;
  const RankFailure victim{0, Kind::collective, "RuntimeError: Connection closed by peer"};
  EXPECT_EQ(first_cause({victim, {2, Kind::kill, "SIGKILL"}}, {1}).rank, 2);
  EXPECT_EQ(first_cause({victim, {2, Kind::abort, "SIGABRT"}}, {}).rank, 2);
  EXPECT_EQ(first_cause({victim, {2, Kind::abort, "SIGABRT"}}, {1}).rank, 1);
  EXPECT_EQ(first_cause({victim, {2, Kind::exception, victim.cause}}, {1}).rank, 2);
}

TEST(Torchrun, a_torchft_resume_is_located_by_the_weights_before_the_managers_count) {
  using enum Landing::Kind;
  const auto state = [](std::int64_t digest, std::uint64_t signs, std::int64_t optimizer) {
    return Sample{.weights = {digest, digest, digest},
                  .optimizer = {optimizer, optimizer, optimizer},
                  .parameters = {digest},
                  .signs = signs};
  };
  const History history{
      .saves = {{.step = 20, .is_complete = true}},
      .samples = {{0, {state(1, 0, 0)}}, {10, {state(2, 0, 7)}}, {20, {state(3, 0, 8)}}}};
  struct Row {
    Sample loaded;
    std::int64_t counted;
    Landing::Kind kind;
    std::int64_t step;
  };
  for (const Row& row : std::vector<Row>{
           {state(3, 0, 8), 0, checked, 20},
           {state(2, 0, 7), 0, checked, 10},
           {state(3, 0, 8), 20, checked, 20},
           {state(3, 0, 0), 0, doubtful, 20},        // no optimizer state
           {state(1, 0, 0), 0, starts_over, 0},      // the initial weights
           {state(9, ~0ULL, 0), 0, starts_over, 0},  // other random weights
           {state(1, 0, 0), 20, starts_over, 0},     // only the Manager was loaded
           {state(9, 0, 9), 25, unchecked, 25}}) {   // healed by a group that has died since
    const Landing landing = locate_torchft(history, row.counted, {row.loaded});
    EXPECT_EQ(std::pair(landing.kind, landing.step), std::pair(row.kind, row.step)) << landing.text;
  }
}

// Rank 1 lags behind rank 0 only because it waits for rank 2.
TEST(Torchrun, a_pause_that_has_ended_before_is_not_reported_again) {
  Stalls stalls;
  std::vector<std::string> findings;
  for (int poll = 0; poll < 20 * 600; ++poll) {
    stalls.on_answer(0, {.issued = {{"shards", 8}}});
    stalls.on_answer(1, {.issued = {{"shards", 7}, {"copies", 4}}});
    stalls.on_answer(2, {.issued = {{"copies", 3}}});
    ASSERT_TRUE(stalls.tick());
    if (const auto found = stalls.judge(1 + poll / 600)) findings.push_back(*found);
  }
  EXPECT_EQ(findings,
            (std::vector<std::string>{
                "possible hang: no step or collective for 20 s, and the others wait for rank 2",
                "straggler: the others wait for rank 2 about 100% of the time"}));
}

TEST(Torchrun, starting_over_is_seen_after_a_first_step_that_changed_nothing) {
  const History history{
      .steps = {{.step = 1, .before = {1}, .after = {1}}, {.step = 2, .before = {1}, .after = {2}}},
      .saves = {{.step = 2, .state = {2}, .paths = {"a"}, .is_complete = true}}};
  EXPECT_EQ(locate(history, {{0, {.before = {1}}}}).kind, Landing::Kind::starts_over);
}

TEST(Torchrun, a_save_of_a_step_that_a_dead_rank_never_reported_is_accepted) {
  const History history{.steps = {{.step = 1, .before = {1, 0}, .after = {2, 2}}},
                        .saves = {{.step = 2, .state = {30, 30}, .paths = {"a"}}}};
  const Landing landing = locate(history, {{0, {.before = {30, 30}}}, {1, {.before = {31, 31}}}});
  EXPECT_EQ(landing.kind, Landing::Kind::unchecked);
  EXPECT_EQ(landing.step, 2);
}

TEST(Torchrun, a_checkpoint_of_another_size_is_accepted_at_an_earlier_size) {
  const History history{
      .steps = {{.step = 1, .before = {1, 0}, .after = {2, 2}, .layout = 2},
                {.step = 2, .before = {3, 3}, .after = {4, 4}, .layout = 1},
                {.step = 3, .before = {4, 4}, .after = {5, 5}, .layout = 1}},
      .saves = {{.step = 2, .state = {4, 4}, .paths = {"a"}, .is_complete = true}}};
  for (const State first : {State{4, 4}, State{20, 20}})  // replicated, and sharded
    EXPECT_EQ(
        locate(history, {{0, {.before = first, .layout = 1}}, {1, {.before = {9, 9}, .layout = 1}}})
            .kind,
        Landing::Kind::unchecked);
}

TEST(Torchrun, other_data_is_told_from_an_epoch_that_begins_again) {
  History history{.steps = {{.step = 1, .inputs = 1}, {.step = 2, .inputs = 2}}};
  EXPECT_FALSE(history.has_other_data({.step = 2, .inputs = 2}, true));
  EXPECT_TRUE(history.has_other_data({.step = 2, .inputs = 9}, false));
  EXPECT_FALSE(history.has_other_data({.step = 3, .inputs = 9}, true));
  EXPECT_TRUE(history.has_other_data({.step = 3, .inputs = 1}, true));
  history.steps.insert(history.steps.end(), {{.step = 3, .inputs = 1}, {.step = 4, .inputs = 2}});
  EXPECT_FALSE(history.has_other_data({.step = 5, .inputs = 1}, true));
}

// Three steps of a first stage, and three of a second, which saves after step 5.
History two_stages() {
  History history{.saves = {{.step = 5, .paths = {"last"}, .is_complete = true, .name = "last"}}};
  for (std::uint64_t step = 1; step <= 6; ++step)
    history.steps.push_back({.step = static_cast<std::int64_t>(step),
                             .before = {step, step % 3 == 1 ? 0 : step},
                             .after = {step + 1, step + 1}});
  return history;
}

TEST(Torchrun, a_repeated_stage_may_save_but_not_replace_a_later_checkpoint) {
  const History history = two_stages();
  ResumeCheck check(history, /*expects_older=*/false);
  for (int count = 1; count <= 3; ++count)
    check.on_step(count, {{0, history.steps[count - 1]}});
  EXPECT_FALSE(check.is_due_before({.save = {.paths = {"first"}}, .replaces = "first"}));
  EXPECT_TRUE(check.is_due_before({.save = {.paths = {"last"}}, .replaces = "last"}));
  check.on_step(4, {{0, history.steps[5]}});
  EXPECT_TRUE(check.is_settled());
  EXPECT_EQ(check.landing().step, 5);
}

TEST(Torchrun, a_second_stage_that_starts_over_is_due_at_its_first_save) {
  const History history = two_stages();
  for (const bool expects_older : {false, true}) {
    ResumeCheck check(history, expects_older);
    for (int count = 1; count <= 4; ++count)
      check.on_step(count, {{0, history.steps[count - 1]}});
    EXPECT_TRUE(check.is_due_before({.save = {.paths = {"other"}}}));
    EXPECT_EQ(check.landing().kind, Landing::Kind::starts_over);
  }
}

}  // namespace
}  // namespace teson::torchrun

#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/torchrun/failures.h"
#include "teson/torchrun/lifecycle.h"
#include "teson/torchrun/repetition.h"
#include "teson/torchrun/stalls.h"

namespace teson::torchrun {
namespace {

TEST(AttemptLifecycle, a_kill_follows_a_signal_but_nothing_follows_a_kill) {
  using enum Lifecycle::Event;
  Lifecycle life;
  EXPECT_FALSE(life.advance(terminate));
  for (const auto event : {nodes_ready, checkpoint_chosen, terminate, Lifecycle::Event::kill})
    EXPECT_TRUE(life.advance(event));
  for (const auto event : {terminate, Lifecycle::Event::kill, decided, nodes_settled})
    EXPECT_FALSE(life.advance(event));
  for (const auto event : {ranks_ended, decided, nodes_settled})
    EXPECT_TRUE(life.advance(event));
  EXPECT_EQ(life.phase(), Lifecycle::Phase::over);
  EXPECT_TRUE(life.was_killed());
}

TEST(Repetition, begins_a_new_run_only_for_other_work) {
  const History history{.saves = {{.step = 10,
                                   .paths = {"/out/10", "/out/10/model"},
                                   .is_complete = true,
                                   .name = "/out/10/model"}}};
  using enum Landing::Kind;
  const Repetition::Start resumes{{checked, 10}};
  const Repetition::Start resumes_wrongly{{wrong_state, 10}};
  const Repetition::Start repeats{{starts_over}, /*repeats_first_steps=*/true};
  const Repetition::Start differs{{starts_over}};
  const Repetition interrupted{};
  const Repetition interrupted_and_edited{.changes = {"a.yaml"}};
  const Repetition completed{.was_completed = true};
  const Repetition completed_and_edited{.was_completed = true, .changes = {"a.yaml"}};
  const auto is_new = [&](const Repetition& run, const Repetition::Start& start, const char* path) {
    const Save save{.paths = {path}};
    return !run.reason_for_new_run(history, start, &save).empty();
  };
  EXPECT_FALSE(is_new(completed, repeats, "/out/10/model"));
  EXPECT_FALSE(is_new(completed_and_edited, resumes, "/out/20/model"));
  EXPECT_FALSE(is_new(interrupted, differs, "/out/10/model"));
  EXPECT_FALSE(is_new(interrupted_and_edited, resumes_wrongly, "/out/20/model"));
  EXPECT_FALSE(is_new(interrupted, repeats, "/out/4/model"));
  EXPECT_TRUE(is_new(completed, differs, "/out/10/model"));
  EXPECT_TRUE(is_new(completed_and_edited, repeats, "/out/10/model"));
  EXPECT_TRUE(is_new(interrupted, repeats, "/other/10/model"));
  EXPECT_TRUE(is_new(interrupted_and_edited, resumes_wrongly, "/other/20/model"));
  EXPECT_TRUE(is_new({.has_lost_checkpoints = true}, repeats, "/out/10/model"));
}

TEST(Torchrun, a_failure_that_has_also_ended_the_training_is_not_the_checkpoints_fault) {
  using enum RankFailure::Kind;
  const RankFailure by_exit{.kind = exit_code, .cause = "exit code 1", .has_script_ended = true};
  EXPECT_FALSE(may_be_from_loading(by_exit, "exit code 1", /*was_writing=*/false));
  EXPECT_TRUE(may_be_from_loading(by_exit, "exit code 1", /*was_writing=*/true));
  EXPECT_TRUE(may_be_from_loading(by_exit, "SIGKILL", /*was_writing=*/false));
  const RankFailure of_launcher{0, exit_code, "exit code 1"};
  EXPECT_TRUE(may_be_from_loading(of_launcher, "exit code 1", /*was_writing=*/false));
  const RankFailure by_crash{0, crash, "SIGSEGV"};
  EXPECT_FALSE(may_be_from_loading(by_crash, "SIGSEGV", /*was_writing=*/false));
}

TEST(Torchrun, a_silent_rank_is_stuck_only_if_its_node_finds_it_idle) {
  for (const bool is_idle : {false, true}) {
    Stalls stalls;
    stalls.on_answer(1, {});
    for (int tick = 0; tick < 600; ++tick) {
      if (!stalls.tick()) continue;
      stalls.on_answer(0, {.stuck = Collectives::Stuck::in_pass});
      if (is_idle) stalls.on_blocked(1);
      (void)stalls.judge(1);
    }
    EXPECT_EQ(stalls.stuck() > Stalls::lasting_min, is_idle);
  }
}

}  // namespace
}  // namespace teson::torchrun

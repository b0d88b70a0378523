#include "teson/controller/control/replica_lifecycle.h"

#include <csignal>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using namespace std::chrono_literals;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

class Lifecycle : public testing::Test {
 protected:
  using Life = ReplicaLifecycle;
  using Command = Life::Command;
  using Phase = Life::Phase;

  std::vector<Command> on(const Life::Event& event) { return life.on(event, time); }
  std::vector<Command> pass(Duration span, Duration start_max = Duration::max()) {
    time += span;
    return on(Life::Tick{span, start_max});
  }
  void begin() {
    on(Life::Progress{0});
    on(Life::Progress{1});
  }
  void train() {
    begin();
    on(Life::Entered{7});
  }

  Life life{2, 100ms};
  Instant time{1h};
};

TEST_F(Lifecycle, the_first_exit_kills_the_rest_and_gives_the_cause) {
  EXPECT_EQ(life.phase(), Phase::starting);
  train();
  EXPECT_EQ(life.phase(), Phase::training);
  EXPECT_THAT(on(Life::Exited{{.signal = SIGSEGV}}), ElementsAre(Command::kill));
  EXPECT_EQ(life.phase(), Phase::stopping);
  EXPECT_THAT(on(Life::Exited{{.signal = SIGKILL}}), ElementsAre(Command::handle_end));
  EXPECT_EQ(life.phase(), Phase::ended);
  EXPECT_EQ(life.cause(), "SIGSEGV");
  EXPECT_EQ(life.entered_epoch(), 7);
}

TEST_F(Lifecycle, a_hang_gets_time_to_print_its_stack) {
  train();
  EXPECT_THAT(on(Life::Expelled{quorum::Cause::hang, "in reduce"}),
              ElementsAre(Command::dump_stacks));
  EXPECT_EQ(life.deadline(), time + 2s);
  EXPECT_THAT(pass(1999ms), IsEmpty());
  EXPECT_THAT(pass(1ms), ElementsAre(Command::kill_straggler));
  EXPECT_THAT(pass(1h), IsEmpty());
  EXPECT_EQ(life.hang(), "in reduce");
}

TEST_F(Lifecycle, a_hang_lives_until_its_stack_has_come) {
  train();
  on(Life::Expelled{quorum::Cause::hang, "in reduce"});
  time += 2s;
  EXPECT_THAT(on(Life::Tick{.owes_stack = true}), IsEmpty());
  EXPECT_THAT(pass(2s), ElementsAre(Command::kill_straggler));
}

TEST_F(Lifecycle, a_lost_link_waits_for_the_exit_and_a_late_expulsion_kills_nothing) {
  train();
  EXPECT_THAT(on(Life::Expelled{quorum::Cause::link_lost}), IsEmpty());
  on(Life::Exited{});
  on(Life::Exited{});
  EXPECT_THAT(pass(1s), IsEmpty());

  life = Life{1, 100ms};
  on(Life::Exited{});
  EXPECT_THAT(on(Life::Expelled{quorum::Cause::hang}), IsEmpty());
  EXPECT_THAT(pass(1min), IsEmpty()) << "its successor may be running by now";
}

TEST_F(Lifecycle, an_error_after_an_expulsion_is_not_hopeless) {
  on(Life::Failed{{ErrorKind::invalid, "no GPU"}});
  EXPECT_TRUE(life.is_hopeless());
  EXPECT_THAT(on(Life::Expelled{quorum::Cause::unreachable}), ElementsAre(Command::kill_straggler));
  on(Life::Failed{{ErrorKind::invalid, "refused"}});
  EXPECT_FALSE(life.is_hopeless());
}

TEST_F(Lifecycle, an_idle_start_hangs_once_all_workers_have_begun) {
  on(Life::Progress{0});
  EXPECT_THAT(pass(1h), IsEmpty());
  begin();
  EXPECT_THAT(pass(59s), IsEmpty());
  on(Life::Progress{1});
  EXPECT_THAT(pass(59s), IsEmpty());
  EXPECT_THAT(pass(1s), ElementsAre(Command::report_hang, Command::dump_stacks));
  EXPECT_THAT(life.hang(), HasSubstr("nothing for 60 s"));
  life = life.successor();
  begin();
  EXPECT_THAT(pass(119s), IsEmpty()) << "it may have been only slow";
  EXPECT_THAT(pass(1s), ElementsAre(Command::report_hang, Command::dump_stacks));
}

TEST_F(Lifecycle, a_start_that_spins_hangs_at_the_limit) {
  for (int round = 0; round < 59; ++round) {
    begin();
    ASSERT_THAT(pass(30s, 30min), IsEmpty()) << round;
  }
  begin();
  EXPECT_THAT(pass(30s, 30min), ElementsAre(Command::report_hang, Command::dump_stacks));
  EXPECT_THAT(pass(2s), ElementsAre(Command::kill_straggler));
}

TEST_F(Lifecycle, one_that_has_joined_may_wait_for_a_quorum_for_ever) {
  begin();
  pass(5s);
  on(Life::Progress{0, true});
  EXPECT_THAT(pass(24h, 30min), IsEmpty());
  EXPECT_EQ(life.start_time(), 5s);
}

TEST(ReplicaSuccessor, remembers_a_failed_start_until_it_joins) {
  ReplicaLifecycle life(1, std::chrono::milliseconds(100));
  EXPECT_FALSE(life.successor().has_failed_to_start());
  life.on(ReplicaLifecycle::Scheduled{.stranded = Stranded::cannot_start}, {});
  life = life.successor();
  life.on(ReplicaLifecycle::Progress{}, {});
  EXPECT_EQ(life.next().stranded, Stranded::no);
  EXPECT_TRUE(life.has_failed_to_start());
  life.on(ReplicaLifecycle::Progress{.has_joined = true}, {});
  EXPECT_FALSE(life.has_failed_to_start());
}

}  // namespace
}  // namespace teson::controller

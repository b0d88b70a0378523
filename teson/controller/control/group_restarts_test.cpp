#include "teson/controller/control/group_restarts.h"

#include <csignal>
#include <utility>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_clock.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;
using testing::HasSubstr;

// A run that fails in ways that a test chooses.
class Restarts : public testing::Test {
 protected:
  void commit(std::int64_t step) { furthest_step = step; }

  /// A group that has trained is ended by `signal`; a minute later than whatever was before.
  Result<Duration> killed(int replica, int signal,
                          std::optional<quorum::Cause> expelled = std::nullopt,
                          const std::string& host = "node1") {
    GroupEnd end = end_of(replica);
    end.trained = true;
    end.exit.signal = signal;
    end.exit.host = host;
    end.expelled = expelled;
    return next(end);
  }
  Result<Duration> ended_at_start(int replica, int exit_code = 1, bool others_train = false) {
    GroupEnd end = end_of(replica);
    if (others_train) end.others = reliability::Others::elsewhere;
    end.exit.exit_code = exit_code;
    return next(end);
  }

  job::Config config;
  TestClock clock;
  std::int64_t furthest_step = 0;
  bool is_injected = false;  ///< the next failure
  std::string problem;       ///< of the last one
  std::int64_t committed_before = 0;
  bool host_is_sick = false;  ///< of the last one

  static GroupEnd end_of(int replica) {
    GroupEnd end;
    end.replica = replica;
    end.cause = "its end";
    end.log = "logs/worker-0.log";
    return end;
  }
  Result<Duration> next(GroupEnd end) {
    if (!restarts) restarts.emplace(config, 5);
    clock.advance(1min);
    end.step = furthest_step;
    end.is_intended = std::exchange(is_injected, false);
    const auto restart = restarts->next(end, committed_before);
    problem = restart ? restart->problem : "";
    host_is_sick = restart && restart->host_is_sick;
    return restart.map([](const Restart& next) { return next.pause; });
  }

  std::optional<GroupRestarts> restarts;
};

TEST_F(Restarts, one_that_dies_while_it_trains_is_replaced_at_once) {
  for (std::int64_t step = 1; step <= 50; ++step) {
    commit(step);
    const auto pause = killed(0, SIGSEGV);
    ASSERT_TRUE(pause) << pause.error().message;
    EXPECT_EQ(*pause, 0s);
  }
}

TEST_F(Restarts, the_same_failure_at_the_same_step_ends_the_run) {
  committed_before = 3;
  commit(7);
  EXPECT_EQ(*killed(0, SIGSEGV), 0ms);
  EXPECT_EQ(*killed(1, SIGSEGV), 500ms);
  EXPECT_EQ(*killed(0, SIGSEGV), 1000ms);
  const auto last = killed(1, SIGSEGV);
  ASSERT_FALSE(last);
  EXPECT_EQ(last.error().kind, ErrorKind::failed);
  EXPECT_THAT(last.error().message, HasSubstr("4 tries to get past step 7"));
  EXPECT_THAT(last.error().message, HasSubstr("replica 1: its end"));
  EXPECT_THAT(last.error().message, HasSubstr("logs/worker-0.log"));
}

TEST_F(Restarts, a_step_in_between_forgives_what_was_before) {
  for (int round = 1; round <= 5; ++round) {
    commit(round);
    for (int tries = 0; tries < 3; ++tries)
      EXPECT_TRUE(killed(0, SIGABRT));
  }
}

TEST_F(Restarts, a_replicated_actor_gets_past_a_failure_by_a_new_call_or_by_having_none) {
  commit(1);
  for (int failure = 1; failure <= 20; ++failure) {
    ASSERT_TRUE(killed(0, SIGABRT));
    restarts->served({.calls = std::min(failure, 10), .is_idle = failure > 10});
  }
  for (int tries = 1; tries < 4; ++tries) {
    ASSERT_TRUE(killed(0, SIGABRT));
    restarts->served({.calls = 10});  // a replay
  }
  EXPECT_FALSE(killed(0, SIGABRT));
}

TEST_F(Restarts, a_kill_is_mostly_somebody_elses_and_has_more_tries) {
  commit(1);
  for (int tries = 1; tries < 10; ++tries)
    ASSERT_TRUE(killed(0, SIGKILL)) << tries;
  EXPECT_FALSE(killed(0, SIGKILL));
}

TEST_F(Restarts, what_others_do_to_a_worker_never_counts_as_its_failure) {
  commit(1);
  for (int tries = 0; tries < 30; ++tries) {
    EXPECT_TRUE(killed(0, SIGTERM));
    EXPECT_TRUE(killed(1, SIGKILL, quorum::Cause::unreachable));
  }
}

TEST_F(Restarts, hanging_in_the_same_step_again_and_again_ends_the_run) {
  commit(1);
  for (int tries = 1; tries < 3; ++tries) {
    EXPECT_TRUE(killed(0, SIGKILL, quorum::Cause::hang));
    clock.advance(10min);
  }
  EXPECT_FALSE(killed(0, SIGKILL, quorum::Cause::hang));
}

TEST_F(Restarts, replicas_that_hang_together_are_one_try) {
  commit(1);
  for (int replica = 0; replica < 5; ++replica)
    EXPECT_TRUE(killed(replica, SIGKILL, quorum::Cause::hang));
}

TEST_F(Restarts, one_that_ends_before_it_trains_gets_five_more_tries) {
  EXPECT_EQ(*ended_at_start(0), 0ms);
  for (const Duration least : {200ms, 400ms, 800ms, 1600ms}) {
    const auto pause = ended_at_start(0);
    ASSERT_TRUE(pause);
    EXPECT_GE(*pause, least);
    EXPECT_LT(*pause, least * 5 / 4);
  }
  const auto last = ended_at_start(0);
  ASSERT_FALSE(last);
  EXPECT_THAT(last.error().message, HasSubstr("replica 0 ended 6 times before it trained"));
  EXPECT_TRUE(ended_at_start(1)) << "another replica has tries of its own";
}

TEST_F(Restarts, where_others_train_on_other_machines_they_go_on_without_it) {
  for (int tries = 0; tries < 5; ++tries)
    EXPECT_LT(*ended_at_start(0, 1, true), 5s);
  for (int tries = 0; tries < 3; ++tries)
    EXPECT_EQ(*ended_at_start(0, 127, true), 30s);
}

// It may wait for a file server that is away for long.
TEST_F(Restarts, what_hangs_at_its_start_is_tried_again_while_others_train) {
  config.cluster.restarts_max = 1000;
  GroupEnd end = end_of(0);
  end.exit.signal = SIGKILL;
  end.hung = true;
  end.others = reliability::Others::here;
  for (int tries = 0; tries < 20; ++tries) {
    EXPECT_EQ(*next(end), 30s);
    EXPECT_FALSE(host_is_sick);
  }
  end.others = reliability::Others::nobody;
  int tries = 0;
  while (next(end))
    ++tries;
  EXPECT_EQ(tries, 5);
}

TEST_F(Restarts, having_trained_gives_the_tries_at_start_back) {
  for (int life = 0; life < 3; ++life) {
    for (int tries = 0; tries < 5; ++tries)
      EXPECT_TRUE(ended_at_start(0));
    restarts->entered(0);
  }
}

TEST_F(Restarts, a_program_that_cannot_be_loaded_is_not_tried_again) {
  const auto first = ended_at_start(0, 127);
  ASSERT_FALSE(first);
  EXPECT_THAT(first.error().message, HasSubstr("replica 0: "));
}

TEST_F(Restarts, a_machine_on_which_three_groups_end_within_an_hour_is_sick) {
  for (const int replica : {0, 1, 2}) {
    commit(replica + 1);
    ASSERT_TRUE(killed(replica, SIGSEGV));
    EXPECT_EQ(host_is_sick, replica == 2);
  }
  ASSERT_TRUE(killed(3, SIGSEGV, std::nullopt, "node2"));
  EXPECT_FALSE(host_is_sick) << "another one";
  clock.advance(1h);
  ASSERT_TRUE(killed(0, SIGSEGV));
  EXPECT_FALSE(host_is_sick) << "that was long ago";
}

TEST_F(Restarts, a_follower_whose_donors_died_is_restarted_at_once_and_blames_no_host) {
  for (std::int64_t step = 1; step <= 10; ++step) {
    commit(step);
    GroupEnd end = end_of(0);
    end.exit.exit_code = 1;
    end.expelled = quorum::Cause::no_state;
    EXPECT_EQ(next(end).value(), 0s);
    EXPECT_FALSE(host_is_sick);
  }
}

TEST_F(Restarts, a_machine_is_not_sick_for_what_others_do) {
  for (std::int64_t step = 1; step <= 10; ++step) {
    commit(step);
    ASSERT_TRUE(killed(0, SIGTERM));
    EXPECT_FALSE(host_is_sick);
    ASSERT_TRUE(killed(1, SIGKILL, quorum::Cause::unreachable));
    EXPECT_FALSE(host_is_sick);
    is_injected = true;
    ASSERT_TRUE(killed(2, SIGSEGV));
    EXPECT_FALSE(host_is_sick) << "put in on purpose";
  }
}

TEST_F(Restarts, a_check_that_finds_all_machines_sick_moves_the_groups_of_one) {
  using reliability::Action;
  restarts.emplace(config, 5);
  const auto next = [&](const char* host) {
    return restarts->next_on_sick_host(host, false, reliability::Others::elsewhere, true).action;
  };
  EXPECT_EQ(next("node1"), Action::move);
  EXPECT_EQ(next("node2"), Action::stay);
  EXPECT_EQ(next("node1"), Action::move) << "another group there";
  clock.advance(1h);
  EXPECT_EQ(next("node2"), Action::move);
  restarts.emplace(config, 16);
  for (const char* const host : {"node1", "node2", "node3", "node4"})
    EXPECT_EQ(next(host), Action::move) << host;
  EXPECT_EQ(next("node5"), Action::stay);
  // What a check finds may be wrong. What people say is done.
  const auto told =
      restarts->next_on_sick_host("node5", true, reliability::Others::elsewhere, true);
  EXPECT_EQ(told.action, Action::move);
}

TEST_F(Restarts, an_invalid_start_ends_the_run_only_if_no_other_host_can_be_tried) {
  GroupEnd end = end_of(0);
  end.exit.exit_code = 1;
  end.is_hopeless = true;
  EXPECT_FALSE(next(end));
  for (const Blame blame : {Blame::undecided, Blame::host}) {
    end.blame = blame;
    EXPECT_TRUE(next(end));
    EXPECT_EQ(problem, "replica 0: its end");
  }
  end.trained = true;
  EXPECT_FALSE(next(end)) << "bad data is bad on every host";
}

TEST_F(Restarts, a_start_that_hangs_counts_against_its_host_if_there_is_a_spare) {
  GroupEnd end = end_of(0);
  end.exit.signal = SIGKILL;
  end.hung = true;
  end.blame = Blame::host;
  ASSERT_TRUE(next(end));
  EXPECT_EQ(problem, "");
  end.has_spare = true;
  ASSERT_TRUE(next(end));
  EXPECT_EQ(problem, "replica 0 hung at startup");
}

TEST_F(Restarts, repeated_crashes_at_one_step_get_a_new_node_if_all_were_on_one) {
  GroupEnd end = end_of(0);
  end.trained = end.can_renew = true;
  end.exit.signal = SIGSEGV;
  end.blame = Blame::host;
  commit(7);
  for (int tries = 0; tries < 4; ++tries)
    ASSERT_TRUE(next(end));
  EXPECT_THAT(problem, HasSubstr("4 tries to get past step 7"));
  end.exit.host = "another";
  EXPECT_FALSE(next(end));
}

TEST_F(Restarts, a_rollback_spends_none_of_the_budget) {
  config.cluster.restarts_max = 3;
  for (int replica = 0; replica < 8; ++replica) {
    GroupEnd end = end_of(replica);
    end.trained = end.is_planned = is_injected = true;
    EXPECT_TRUE(next(end)) << replica;
  }
}

TEST_F(Restarts, an_added_replica_that_keeps_crashing_is_given_up_if_no_host_can_be_blamed) {
  GroupEnd end = end_of(1);
  end.exit.exit_code = 1;
  end.others = reliability::Others::elsewhere;
  end.is_added = true;
  for (int tries = 0; tries < 5; ++tries)
    EXPECT_TRUE(next(end));
  EXPECT_THAT(next(end).error().message, HasSubstr("ended 6 times before it trained"));
}

TEST_F(Restarts, all_groups_share_the_budget_of_the_run) {
  config.cluster.restarts_max = 3;
  config.cluster.restart_window_s = 600;
  for (int replica = 0; replica < 3; ++replica) {
    commit(replica + 1);
    EXPECT_TRUE(killed(replica, SIGSEGV));
  }
  commit(4);
  const auto last = killed(3, SIGSEGV);
  ASSERT_FALSE(last);
  EXPECT_THAT(last.error().message, HasSubstr("3 in 600 s (cluster.restarts_max)"));
  clock.advance(10min);
  EXPECT_TRUE(killed(3, SIGSEGV)) << "the window has passed";
}

}  // namespace
}  // namespace teson::controller

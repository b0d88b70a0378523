#include "teson/quorum/lighthouse_state.h"

#include <algorithm>
#include <cmath>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/quorum/member_state.h"

namespace teson::quorum {
namespace {

using std::chrono::hours;
using std::chrono::milliseconds;
using testing::HasSubstr;

/// A lighthouse by hand: members answer what they are asked, records are durable at once.
class LighthouseStateTest : public testing::Test {
 protected:
  void make(int expected, int min = 1, std::optional<EpochRecord> record = std::nullopt,
            std::uint32_t term = 1) {
    LighthouseRules rules;
    rules.job = "job";
    rules.replicas_expected = expected;
    rules.replicas_min = min;
    state_.emplace(rules, term, std::move(record), now_);
    Observe observe;
    observe.job = "job";
    feed(state_->on_message(agent_link, observe, now_));
  }

  struct Rank {
    MemberState state;
    bool answers = true;
  };

  Link join(std::uint64_t instance, int replica, bool has_state = true) {
    const Link link = ++links_;
    ranks_.emplace(link, Rank{MemberState({instance, replica, 0}, has_state, 0, 9)});
    hello(link);
    return link;
  }
  void hello(Link link) {
    const MemberState& state = ranks_.at(link).state;
    MemberHello hello;
    hello.work_ns = work_.count();
    hello.incarnation = incarnation_;
    hello.job = "job";
    hello.id = state.id();
    hello.lanes_total = 4;
    hello.has_state = state.has_state();
    hello.step = state.step();
    hello.chain = state.chain();
    hello.active = state.active();
    hello.promised = state.promised();
    hello.follows = follows_;
    feed(state_->on_message(link, hello, now_));
  }

  void feed(std::vector<Output> outputs) {
    for (std::size_t i = 0; i < outputs.size(); ++i) {
      const Output output = outputs[i];
      if (const auto* persist = std::get_if<Persist>(&output)) {
        const auto more = state_->on_persisted(persist->record, now_);
        outputs.insert(outputs.end(), more.begin(), more.end());
      } else if (const auto* push = std::get_if<Push>(&output)) {
        events_.push_back(push->event);
      } else if (const auto* send = std::get_if<Send>(&output)) {
        const auto rank = ranks_.find(send->link);
        if (rank == ranks_.end()) continue;
        if (const auto* start = std::get_if<Start>(&send->message)) {
          ASSERT_TRUE(rank->second.state.on_start(start->record));
        }
        if (const auto* donors = std::get_if<Donors>(&send->message)) {
          donors_[send->link].clear();
          for (const Member& member : donors->members)
            donors_[send->link].push_back(member.id.instance);
        }
        if (const auto* refused = std::get_if<Refused>(&send->message))
          refused_[send->link] = *refused;
        const auto* fence = std::get_if<Fence>(&send->message);
        if (fence == nullptr || !rank->second.answers) continue;
        const auto status = rank->second.state.on_fence(*fence);
        ASSERT_TRUE(status);
        if (!*status) continue;
        const auto more = state_->on_message(send->link, **status, now_);
        outputs.insert(outputs.end(), more.begin(), more.end());
      }
    }
  }

  /// Time passes in half heartbeats; members in `beating` beat.
  void pass(Duration duration, const std::vector<Link>& beating, Phase phase = Phase::compute) {
    for (const Instant end = now_ + duration; now_ < end;) {
      now_ += milliseconds(50);
      for (const Link link : beating) {
        const MemberState& state = ranks_.at(link).state;
        feed(state_->on_message(
            link, Beat{state.active(), state.has_state(), state.step(), phase, ++progress_}, now_));
      }
      feed(state_->tick(now_));
    }
  }

  /// Members beat without progress until one is expelled or `most` is over. Returns the seconds.
  long stall(const std::map<Link, Phase>& phases, Duration most, std::int64_t step = 0) {
    const std::size_t before = expulsions().size();
    const Instant began = now_;
    while (expulsions().size() == before && now_ - began < most) {
      now_ += milliseconds(100);
      for (const auto& [link, phase] : phases) {
        const MemberState& state = ranks_.at(link).state;
        feed(state_->on_message(link, Beat{state.active(), state.has_state(), step, phase, 1},
                                now_));
      }
      feed(state_->tick(now_));
    }
    return std::lround(to_seconds(now_ - began));
  }

  std::size_t members() const { return state_->record() ? state_->record()->members.size() : 0; }
  std::vector<Cause> expulsions() const {
    std::vector<Cause> causes;
    for (const Event& event : events_) {
      if (event.kind == EventKind::expelled) causes.push_back(event.cause);
    }
    return causes;
  }

  static constexpr Link agent_link = 1000;
  Instant now_{std::chrono::seconds(100)};
  Duration work_{};
  std::uint64_t incarnation_ = 0;
  bool follows_ = false;
  std::map<Link, std::vector<std::uint64_t>> donors_;
  std::optional<LighthouseState> state_;
  std::map<Link, Rank> ranks_;
  std::map<Link, Refused> refused_;
  std::vector<Event> events_;
  Link links_ = 0;
  std::uint64_t progress_ = 0;
};

TEST_F(LighthouseStateTest, waits_for_all_expected_or_for_the_grace_with_the_minimum) {
  make(3, 2);
  const Link a = join(1, 0);
  pass(std::chrono::seconds(20), {a});
  EXPECT_EQ(members(), 0U) << "one is less than the minimum";
  const Link b = join(2, 1);
  pass(milliseconds(4900), {a, b});
  EXPECT_EQ(members(), 0U);
  pass(milliseconds(200), {a, b});
  EXPECT_EQ(members(), 2U) << "after 50 heartbeats";
}

TEST_F(LighthouseStateTest, a_job_that_was_scaled_down_restarts_without_waiting_for_the_rest) {
  make(2);
  join(1, 0);
  feed(state_->on_message(join(2, 1), Leave{.why = planned_leave}, now_));
  ASSERT_EQ(members(), 1U);
  feed(state_->on_message(agent_link, ReportDead{1, Cause::process_ended, 0, "SIGKILL"}, now_));
  pass(milliseconds(200), {join(3, 0)});
  ASSERT_EQ(members(), 1U);
  EXPECT_EQ(state_->record()->members[0].id.instance, 3U);
}

TEST_F(LighthouseStateTest, a_follower_is_in_no_epoch_before_it_asks) {
  follows_ = true;
  make(3);
  const Link a = join(1, 0), b = join(2, 1);
  join(3, 2);
  feed(state_->on_message(agent_link, ReportDead{3, Cause::process_ended, 0, "SIGKILL"}, now_));
  const Link follower = join(4, 2, /*has_state=*/false);
  pass(std::chrono::seconds(60), {a, b, follower});
  EXPECT_THAT(donors_[follower], testing::ElementsAre(1, 2));
  EXPECT_EQ(members(), 2U);
  feed(state_->on_message(agent_link, ReportDead{1, Cause::process_ended, 0, "SIGKILL"}, now_));
  EXPECT_EQ(members(), 1U) << "it has no part in the interrupted step";
  EXPECT_THAT(donors_[follower], testing::ElementsAre(2));
  feed(state_->on_message(follower, Enter{}, now_));
  feed(state_->on_message(follower, Notice{"is too slow"}, now_));
  pass(milliseconds(200), {b, follower});
  ASSERT_EQ(members(), 2U);
  EXPECT_TRUE(state_->record()->members[1].learner);
  EXPECT_EQ(std::ranges::count(events_, "replica 2 is too slow", &Event::text), 1);
}

TEST_F(LighthouseStateTest, followers_take_turns_and_one_that_hangs_is_expelled) {
  follows_ = true;
  make(1);
  const Link member = join(1, 0);
  const Link first = join(2, 1, false), second = join(3, 2, false);
  for (int beats = 0; beats < 700; ++beats) {
    EXPECT_EQ(donors_.contains(second), !expulsions().empty()) << "one member feeds one follower";
    feed(state_->on_message(first, Beat{}, now_));
    pass(milliseconds(50), {member, second});
  }
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::hang));
  EXPECT_THAT(donors_[second], testing::ElementsAre(1));
}

TEST_F(LighthouseStateTest, nobody_follows_members_that_wait_or_are_at_its_own_step) {
  follows_ = true;
  make(2, 2);
  const Link a = join(1, 0);
  join(2, 1);
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 0, "SIGKILL"}, now_));
  const Link b = join(3, 1, /*has_state=*/false);
  EXPECT_EQ(rank_of(*state_->record(), 3), 1);
  ASSERT_TRUE(ranks_.at(b).state.set_level(state_->record()->epoch, 0, 9));
  pass(milliseconds(100), {a, b});
  join(4, 2, /*has_state=*/true);
  EXPECT_EQ(members(), 3U);
  EXPECT_TRUE(donors_.empty());
}

TEST_F(LighthouseStateTest, with_less_than_the_minimum_left_training_waits_for_others) {
  make(3, 2);
  const Link a = join(1, 0);
  join(2, 1);
  join(3, 2);
  ASSERT_EQ(members(), 3U);
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 0, "SIGKILL"}, now_));
  EXPECT_EQ(members(), 2U);
  const std::int64_t epoch = state_->record()->epoch;
  feed(state_->on_message(agent_link, ReportDead{3, Cause::process_ended, 0, "SIGKILL"}, now_));
  pass(std::chrono::seconds(20), {a});
  EXPECT_EQ(state_->record()->epoch, epoch) << "one is less than the minimum";
  EXPECT_TRUE(state_->in_round());
  EXPECT_TRUE(expulsions().empty());
  const auto told = std::count_if(events_.begin(), events_.end(), [](const Event& event) {
    return event.kind == EventKind::trouble && event.text.find("1 of at least 2") == 0;
  });
  EXPECT_EQ(told, 1);
  join(4, 1);
  ASSERT_EQ(members(), 2U);
  EXPECT_GT(state_->record()->epoch, epoch);
  EXPECT_EQ(state_->record()->members[0].id.instance, 1U);
  EXPECT_FALSE(state_->record()->members[0].learner);
}

TEST_F(LighthouseStateTest, a_process_that_changes_what_it_is_is_refused_and_harms_nobody) {
  make(2);
  const Link a = join(1, 0);
  const auto say = [&](Link link, auto change) {
    MemberHello hello;
    hello.job = "job";
    hello.id = {1, 0, 0};
    hello.lanes_total = 4;
    hello.has_state = true;
    hello.chain = 9;
    change(hello);
    feed(state_->on_message(link, hello, now_));
  };
  for (const std::int32_t lanes : {-5, 0, std::numeric_limits<std::int32_t>::max()}) {
    say(a, [lanes](MemberHello& hello) { hello.lanes_total = lanes; });
    EXPECT_EQ(refused_.at(a).field, "lanes");
  }
  say(a, [](MemberHello& hello) { hello.lanes_total = 8; });
  EXPECT_EQ(refused_.at(a).field, "instance");
  say(a, [](MemberHello& hello) { hello.id.replica = 1; });
  EXPECT_EQ(refused_.at(a).field, "instance");
  join(2, 1);
  ASSERT_EQ(members(), 2U);
  EXPECT_EQ(state_->record()->lanes_total, 4);
}

TEST_F(LighthouseStateTest, a_first_record_is_newer_than_the_checkpoints_it_begins_from) {
  incarnation_ = 7;
  make(2);
  join(1, 0);
  incarnation_ = 5;
  join(2, 1);
  ASSERT_EQ(members(), 2U);
  EXPECT_EQ(state_->record()->incarnation, 8U);
}

TEST_F(LighthouseStateTest, silent_member_is_expelled_after_ten_heartbeats) {
  make(2);
  const Link a = join(1, 0);
  join(2, 1);
  ASSERT_EQ(members(), 2U);
  pass(milliseconds(950), {a});
  EXPECT_EQ(members(), 2U);
  pass(milliseconds(150), {a});
  EXPECT_EQ(members(), 1U);
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::silent));
}

TEST_F(LighthouseStateTest, broken_link_has_two_heartbeats_to_come_back) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  feed(state_->on_link_lost(b, now_));
  pass(milliseconds(150), {a});
  const Link again = ++links_;
  ranks_.emplace(again, ranks_.at(b));
  hello(again);
  pass(milliseconds(500), {a, again});
  EXPECT_EQ(members(), 2U);
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 1)) << "nothing happened";
  feed(state_->on_link_lost(again, now_));
  pass(milliseconds(300), {a});
  EXPECT_EQ(members(), 1U);
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::link_lost));
}

TEST_F(LighthouseStateTest, proof_of_death_acts_at_once_and_expulsion_is_final) {
  make(2);
  const Link a = join(1, 0);
  join(2, 1);
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 5, "killed"}, now_));
  EXPECT_EQ(members(), 1U);
  const Link late = join(2, 1);
  EXPECT_EQ(refused_.at(late).field, "instance");
  (void)a;
}

TEST_F(LighthouseStateTest, reports_of_strangers_count_for_nothing) {
  make(2);
  join(1, 0);
  const Link b = join(2, 1);
  feed(state_->on_message(b, ReportDead{1, Cause::process_ended, 5, "killed"}, now_));
  EXPECT_EQ(members(), 2U) << "only an agent can prove a death";
}

TEST_F(LighthouseStateTest, a_second_run_is_refused_while_the_first_lives) {
  make(2);
  join(1, 0);
  join(2, 1);
  Observe first;
  first.job = "job";
  first.name = "the run in /a";
  feed(state_->on_link_lost(agent_link, now_));
  feed(state_->on_message(50, first, now_));
  Observe second = first;
  second.name = "the run in /b";
  feed(state_->on_message(51, second, now_));
  ASSERT_EQ(events_.back().kind, EventKind::refused);
  EXPECT_THAT(events_.back().text, HasSubstr("job 'job' is being run by the run in /a"));
  feed(state_->on_message(51, ReportDead{1, Cause::launcher, 5, "not of the second run"}, now_));
  EXPECT_EQ(members(), 2U);

  const std::size_t before = events_.size();
  feed(state_->on_message(52, first, now_));
  EXPECT_EQ(events_.size(), before) << "the first may connect again before its old link is missed";
  feed(state_->on_link_lost(50, now_));
  feed(state_->on_link_lost(52, now_));
  feed(state_->on_message(53, second, now_));
  EXPECT_EQ(events_.size(), before) << "nobody is left who could be disturbed";
  feed(state_->on_message(53, ReportDead{1, Cause::launcher, 5, "of the first run"}, now_));
  EXPECT_EQ(members(), 1U);
}

TEST_F(LighthouseStateTest, member_that_does_not_answer_a_fence_is_left_out) {
  make(3);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  join(3, 2);
  ranks_.at(b).answers = false;
  feed(state_->on_message(agent_link, ReportDead{3, Cause::process_ended, 5, "killed"}, now_));
  EXPECT_TRUE(state_->in_round());
  pass(milliseconds(600), {a, b});
  EXPECT_EQ(members(), 1U);
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::no_status));
}

TEST_F(LighthouseStateTest, death_within_a_round_is_folded_in) {
  make(3);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  join(3, 2);
  ranks_.at(b).answers = false;
  feed(state_->on_message(agent_link, ReportDead{3, Cause::process_ended, 5, "killed"}, now_));
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 6, "killed"}, now_));
  EXPECT_EQ(members(), 1U);
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 2)) << "no second round";
  (void)a;
}

TEST_F(LighthouseStateTest, new_process_of_a_replica_waits_for_the_old_one_s_end) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  const Link next = join(3, 1, false);
  pass(milliseconds(500), {a, b, next});
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 1));
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 5, "killed"}, now_));
  pass(milliseconds(200), {a, next});
  ASSERT_EQ(members(), 2U);
  EXPECT_EQ(state_->record()->members[1].id.instance, 3U);
  EXPECT_TRUE(state_->record()->members[1].learner);
}

TEST_F(LighthouseStateTest, newcomers_are_coalesced_and_do_not_disturb_one_that_is_being_fed) {
  make(4);
  std::vector<Link> links;
  for (std::uint64_t i = 1; i <= 4; ++i)
    links.push_back(join(i, static_cast<int>(i) - 1));
  for (const std::uint64_t instance : {2, 3, 4}) {
    feed(state_->on_message(agent_link, ReportDead{instance, Cause::process_ended, 5, "killed"},
                            now_));
  }
  const std::int64_t alone = state_->record()->epoch;
  const Link b = join(12, 1, false);
  const Link c = join(13, 2, false);
  EXPECT_EQ(state_->record()->epoch, alone) << "another one is due";
  pass(milliseconds(100), {links[0], b, c});
  pass(milliseconds(50), {links[0], b, c});
  EXPECT_EQ(members(), 3U);
  const std::int64_t feeding = state_->record()->epoch;
  const Link d = join(14, 3, false);
  pass(milliseconds(400), {links[0], b, c, d});
  EXPECT_EQ(state_->record()->epoch, feeding) << "two are still being fed";
  for (const Link link : {b, c})
    ASSERT_TRUE(ranks_.at(link).state.set_level(feeding, 0, 9));
  pass(milliseconds(200), {links[0], b, c, d});
  EXPECT_EQ(members(), 4U);
}

TEST_F(LighthouseStateTest, lighthouse_that_slept_blames_nobody) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  pass(milliseconds(200), {a, b});
  now_ += std::chrono::minutes(5);
  feed(state_->tick(now_));
  pass(milliseconds(500), {a, b});
  EXPECT_EQ(members(), 2U);
  EXPECT_TRUE(expulsions().empty());
}

TEST_F(LighthouseStateTest, after_a_restart_absence_counts_only_after_five_heartbeats) {
  make(2);
  const Link a = join(1, 0);
  join(2, 1);
  make(2, 1, state_->record(), 2);
  hello(a);
  pass(milliseconds(450), {a});
  EXPECT_EQ(members(), 2U);
  pass(milliseconds(150), {a});
  EXPECT_EQ(members(), 1U);
  EXPECT_EQ(state_->record()->epoch, make_epoch(2, 1));
}

TEST_F(LighthouseStateTest, start_that_was_never_received_is_sent_again_after_a_restart) {
  make(1);
  join(1, 0);
  const auto record = state_->record();
  ranks_.at(1).state = MemberState({1, 0, 0}, true, 0, 9);
  ASSERT_TRUE(ranks_.at(1).state.on_fence(Fence{record->epoch, "", {}, std::nullopt}));
  make(1, 1, record, 2);
  hello(1);
  EXPECT_EQ(ranks_.at(1).state.active(), record->epoch);
  EXPECT_EQ(state_->record()->epoch, record->epoch) << "no new epoch was needed";
}

/// Whether a message of type T is among what is to be sent.
template <typename T>
bool sends(const std::vector<Output>& outputs) {
  return std::any_of(outputs.begin(), outputs.end(), [](const Output& output) {
    const auto* send = std::get_if<Send>(&output);
    return send != nullptr && std::holds_alternative<T>(send->message);
  });
}

TEST_F(LighthouseStateTest, another_plan_is_refused_only_while_somebody_trains_by_the_old_one) {
  make(1);
  const Link link = join(1, 0);
  const std::optional<EpochRecord> record = state_->record();
  MemberHello other;
  other.job = "job";
  other.id = {2, 0, 0};
  other.plan_hash = 8;
  other.lanes_total = 4;
  make(1, 1, record, 2);
  EXPECT_FALSE(sends<Refused>(state_->on_message(50, other, now_))) << "nobody is back yet";
  hello(link);
  EXPECT_TRUE(sends<Refused>(state_->on_message(51, other, now_)));
  make(1, 1, record, 3);
  feed(state_->on_message(agent_link, ReportDead{1, Cause::launcher, 0, "ended"}, now_));
  EXPECT_TRUE(sends<Welcome>(state_->on_message(52, other, now_)));
}

TEST_F(LighthouseStateTest, when_all_are_gone_a_new_incarnation_needs_proof_for_each) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  feed(state_->on_link_lost(a, now_));
  feed(state_->on_link_lost(b, now_));
  pass(std::chrono::seconds(601), {});
  EXPECT_EQ(state_->stage(), LighthouseState::Stage::waiting_proof);
  const Link c = join(3, 0);
  const Link d = join(4, 1);
  feed(state_->on_message(agent_link, ReportDead{1, Cause::process_ended, 5, "killed"}, now_));
  pass(milliseconds(300), {c, d});
  EXPECT_EQ(state_->stage(), LighthouseState::Stage::waiting_proof);
  for (const std::uint64_t instance : {1, 2})
    feed(state_->on_message(agent_link, ReportDead{instance, Cause::launcher, 0, "restarted"},
                            now_));
  ASSERT_EQ(state_->stage(), LighthouseState::Stage::running);
  EXPECT_EQ(state_->record()->incarnation, 2U);
  EXPECT_EQ(state_->record()->parent, make_epoch(1, 1));
}

TEST_F(LighthouseStateTest, only_who_does_not_wait_is_suspected_of_a_hang) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  const auto beat = [&](Link link, Phase phase, std::uint64_t progress) {
    feed(state_->on_message(link, Beat{state_->record()->epoch, true, 0, phase, progress}, now_));
  };
  for (int i = 0; i < 100; ++i) {
    now_ += milliseconds(50);
    beat(a, Phase::compute, 1);
    beat(b, Phase::compute, static_cast<std::uint64_t>(i));
    feed(state_->tick(now_));
  }
  EXPECT_TRUE(expulsions().empty()) << "the other one still computes";
  for (int i = 0; i < 100 && expulsions().empty(); ++i) {
    now_ += milliseconds(50);
    beat(a, Phase::compute, 1);
    beat(b, Phase::waiting_for_peers, 100);
    feed(state_->tick(now_));
  }
  ASSERT_THAT(expulsions(), testing::ElementsAre(Cause::hang));
  EXPECT_EQ(state_->record()->members[0].id.instance, 2U);
  EXPECT_THAT(refused_.at(a).message, HasSubstr("phase compute"));
}

TEST_F(LighthouseStateTest, a_member_that_falls_silent_in_a_long_pass_is_not_taken_for_hung) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  // The wait for a hang would end at 2 s, and the wait for a silent member ends at 2.3 s.
  stall({{a, Phase::compute}, {b, Phase::waiting_for_peers}}, milliseconds(1300));
  stall({{b, Phase::waiting_for_peers}}, hours(1));
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::silent));
}

TEST_F(LighthouseStateTest, a_script_hangs_only_once_another_worker_has_waited_for_it) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  const auto stand_still = [&](Phase other, Duration time) {
    for (const Instant until = now_ + time; now_ < until && expulsions().empty();) {
      now_ += milliseconds(50);
      feed(state_->on_message(a, Beat{state_->record()->epoch, true, 0, Phase::script, 1}, now_));
      feed(state_->on_message(b, Beat{state_->record()->epoch, true, 0, other, 1}, now_));
      feed(state_->tick(now_));
    }
  };
  const Duration patience = 600 * Bounds().heartbeat;
  stand_still(Phase::script, 4 * patience);
  stand_still(Phase::waiting_for_peers, patience - std::chrono::seconds(1));
  EXPECT_TRUE(expulsions().empty());
  stand_still(Phase::waiting_for_peers, std::chrono::seconds(2));
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::hang));
}

TEST_F(LighthouseStateTest, who_needs_long_for_a_piece_of_work_is_given_the_time) {
  work_ = std::chrono::seconds(5);
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  const auto stand_still = [&](Duration time) {
    for (const Instant until = now_ + time; now_ < until && expulsions().empty();) {
      now_ += milliseconds(50);
      feed(state_->on_message(a, Beat{state_->record()->epoch, true, 0, Phase::compute, 1}, now_));
      feed(state_->on_message(
          b, Beat{state_->record()->epoch, true, 0, Phase::waiting_for_peers, 1}, now_));
      feed(state_->tick(now_));
    }
  };
  stand_still(std::chrono::seconds(19));
  EXPECT_TRUE(expulsions().empty()) << "four times 5 s are not over";
  stand_still(std::chrono::seconds(3));
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::hang));
}

TEST_F(LighthouseStateTest, the_last_copy_gets_ten_minutes_and_twice_that_the_next_time) {
  make(1);
  for (const auto& [instance, seconds] : {std::pair(1U, 600), {2U, 1200}, {3U, 2400}}) {
    EXPECT_EQ(stall({{join(instance, 0), Phase::compute}}, hours(1)), seconds);
    EXPECT_THAT(refused_.at(links_).message, HasSubstr("cluster.heartbeat_ms"));
    feed(state_->on_message(agent_link, ReportDead{instance, Cause::process_ended, 0, ""}, now_));
  }
  const auto announces = [](const Event& event) { return event.kind == EventKind::trouble; };
  EXPECT_EQ(std::ranges::count_if(events_, announces), 3);
  EXPECT_THAT(std::ranges::find_if(events_, announces)->text, HasSubstr("so it gets 600 s"));
}

TEST_F(LighthouseStateTest, the_long_wait_covers_a_hundred_usual_steps) {
  make(1);
  const Link link = join(1, 0);
  for (std::int64_t step = 0; step < 3; ++step)
    stall({{link, Phase::checkpointing}}, std::chrono::seconds(20), step);
  EXPECT_EQ(stall({{link, Phase::checkpointing}}, hours(1), 3), 120 * 20);
}

TEST_F(LighthouseStateTest, waiting_for_calls_is_no_hang_and_does_not_lengthen_the_long_wait) {
  make(1);
  const Link link = join(1, 0);
  for (std::int64_t step = 0; step < 3; ++step) {
    stall({{link, Phase::waiting_for_calls}}, std::chrono::minutes(20), step);
    stall({{link, Phase::checkpointing}}, std::chrono::seconds(20), step);
  }
  EXPECT_EQ(stall({{link, Phase::checkpointing}}, hours(1), 3), 120 * 20);
}

TEST_F(LighthouseStateTest, members_that_keep_waiting_for_each_other_get_twice_as_long_each_time) {
  using std::chrono::seconds;
  make(2);
  const std::map<Link, Phase> all_wait = {{join(1, 0), Phase::waiting_for_peers},
                                          {join(2, 1), Phase::waiting_for_peers}};
  const auto count = [this](EventKind kind) {
    return std::ranges::count(events_, kind, &Event::kind);
  };
  const auto epochs_before = count(EventKind::started);
  stall(all_wait, seconds(3));
  EXPECT_EQ(count(EventKind::started), epochs_before + 1);
  EXPECT_EQ(count(EventKind::trouble), 0) << "a single lost message is not worth a warning";
  stall(all_wait, seconds(40));  // The epochs end after 2 + 4 + 8 + 16 s.
  EXPECT_EQ(count(EventKind::started), epochs_before + 4);
  ASSERT_EQ(count(EventKind::trouble), 3);
  EXPECT_THAT(std::ranges::find(events_, EventKind::trouble, &Event::kind)->text,
              HasSubstr("in step 1, for 4 s without progress. They reconnect, and then get 8 s"));
  stall(all_wait, seconds(3), /*step=*/1);
  EXPECT_EQ(count(EventKind::started), epochs_before + 5) << "the next step begins with 2 s";
  EXPECT_TRUE(expulsions().empty());
}

TEST_F(LighthouseStateTest, a_learner_cannot_stand_in) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1, /*has_state=*/false);
  EXPECT_EQ(stall({{a, Phase::compute}, {b, Phase::waiting_for_peers}}, hours(1)), 600);
}

TEST_F(LighthouseStateTest, a_stand_in_that_stalls_too_has_slow_work) {
  using enum Phase;
  make(4);
  const Link a = join(1, 0), b = join(2, 1), c = join(3, 2), d = join(4, 3);
  EXPECT_EQ(
      stall({{a, compute}, {b, compute}, {c, waiting_for_peers}, {d, waiting_for_peers}}, hours(1)),
      6);
  EXPECT_EQ(stall({{b, compute}, {c, waiting_for_peers}, {d, waiting_for_peers}}, hours(1)), 2)
      << "it has hung from the start";
  EXPECT_EQ(stall({{c, compute}, {d, waiting_for_peers}}, hours(1)), 600);
}

TEST_F(LighthouseStateTest, an_item_that_hangs_on_every_worker_ends_after_the_long_wait) {
  make(2);
  const Link a = join(1, 0), b = join(2, 1);
  EXPECT_EQ(stall({{a, Phase::item}, {b, Phase::waiting_for_peers}}, hours(1)), 60);
  EXPECT_EQ(stall({{b, Phase::item}}, hours(1)), 600);
}

TEST_F(LighthouseStateTest, a_slow_item_that_its_stand_in_has_finished_costs_no_second_worker) {
  using enum Phase;
  make(3);
  const Link a = join(1, 0), b = join(2, 1), c = join(3, 2);
  EXPECT_EQ(stall({{a, item}, {b, waiting_for_peers}, {c, waiting_for_peers}}, hours(1)), 60);
  stall({{b, item}, {c, waiting_for_peers}}, std::chrono::seconds(70));
  stall({{b, script}, {c, script}}, std::chrono::seconds(1), 1);
  EXPECT_EQ(stall({{b, item}, {c, waiting_for_peers}}, hours(1), 1), 4 * 70);
}

TEST_F(LighthouseStateTest, members_that_all_stall_share_one_long_wait) {
  make(2);
  const Link a = join(1, 0), b = join(2, 1);
  EXPECT_EQ(stall({{a, Phase::compute}, {b, Phase::compute}}, hours(1)), 600);
  EXPECT_EQ(stall({{b, Phase::compute}}, hours(1)), 2);
}

TEST_F(LighthouseStateTest, a_lighthouse_that_sleeps_now_and_then_still_ends_a_long_wait) {
  for (const Cause cause : {Cause::hang, Cause::silent}) {
    make(1);
    const Link a = join(1, 0);
    const std::size_t before = expulsions().size();
    int minutes = 0;
    for (; expulsions().size() == before && minutes < 30; ++minutes) {
      if (cause == Cause::hang) {
        stall({{a, Phase::compute}}, std::chrono::minutes(1));
      } else {
        pass(std::chrono::minutes(1), {});
      }
      now_ += std::chrono::seconds(1);
      feed(state_->tick(now_));
    }
    ASSERT_EQ(minutes, 11);
    EXPECT_EQ(expulsions().back(), cause);
  }
  const auto announces = [](const Event& event) {
    return event.text.find("no other can take its place") != std::string::npos;
  };
  EXPECT_EQ(std::ranges::count_if(events_, announces), 2);
}

TEST_F(LighthouseStateTest, members_that_are_all_silent_are_waited_for) {
  make(2);
  const Link a = join(1, 0), b = join(2, 1);
  pass(std::chrono::seconds(599), {});
  pass(milliseconds(500), {a});
  pass(milliseconds(500), {a, b});
  EXPECT_TRUE(expulsions().empty());
  pass(std::chrono::seconds(601), {});
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::silent, Cause::silent));
}

TEST_F(LighthouseStateTest, the_last_copy_may_be_late_for_a_fence) {
  make(2);
  const Link a = join(1, 0);
  join(2, 1);
  ranks_.at(a).answers = false;
  feed(state_->on_message(agent_link, ReportDead{2, Cause::process_ended, 5, "killed"}, now_));
  EXPECT_EQ(stall({{a, Phase::compute}}, hours(1)), 600);
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::no_status));
}

TEST_F(LighthouseStateTest, idle_members_at_the_end_of_a_job_are_left_alone) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  for (int i = 0; i < 2000; ++i) {
    now_ += milliseconds(50);
    for (const Link link : {a, b}) {
      feed(state_->on_message(link, Beat{state_->record()->epoch, true, 0, Phase::idle, 1}, now_));
    }
    feed(state_->tick(now_));
  }
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 1));
}

TEST_F(LighthouseStateTest, members_that_all_wait_for_each_other_get_a_new_epoch) {
  make(2);
  const Link a = join(1, 0);
  const Link b = join(2, 1);
  for (int i = 0; i < 60; ++i) {
    now_ += milliseconds(50);
    for (const Link link : {a, b}) {
      feed(state_->on_message(
          link, Beat{state_->record()->epoch, true, 0, Phase::waiting_for_peers, 1}, now_));
    }
    feed(state_->tick(now_));
  }
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 2));
  EXPECT_EQ(members(), 2U);
}

TEST_F(LighthouseStateTest, votes_that_differ_twice_expel_the_minority) {
  make(3);
  const Link a = join(1, 0);
  join(2, 1);
  join(3, 2);
  feed(state_->on_message(a, Mismatch{make_epoch(1, 1), 1, {3}}, now_));
  EXPECT_EQ(members(), 3U);
  EXPECT_EQ(state_->record()->epoch, make_epoch(1, 2));
  feed(state_->on_message(a, Mismatch{make_epoch(1, 2), 1, {3}}, now_));
  EXPECT_EQ(members(), 2U);
  EXPECT_THAT(expulsions(), testing::ElementsAre(Cause::mismatch));
}

}  // namespace
}  // namespace teson::quorum

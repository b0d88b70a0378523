#include "teson/controller/control/audits.h"

#include "teson/controller/control/parts_fixture.h"
#include "teson/controller/storage/resume.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;
using testing::HasSubstr;

struct AuditedParts : TestParts {
  using TestParts::TestParts;

  /// The replicas compute these digests after step 9. The last clean audit was after step 5.
  void audit(const std::vector<std::uint64_t>& digests) {
    job::AuditReport report{.incarnation = ++incarnation, .step = 9, .clean_step = 5};
    for (const Group& group : groups) {
      const std::uint64_t digest = digests.at(group.replica);
      report.mismatch.push_back({group.replica, group.instance, "", digest, digest});
    }
    audits.on_audit(report);
    audits.on_audit(report);  // every replica reports it
  }
  void tie(int times) {
    workers.may_grow = true;
    for (int i = 0; i < times; ++i)
      audit({1, 2});
  }

  std::uint64_t incarnation = 0;
};

TEST(AuditsTest, states_that_differ_in_the_same_step_again_end_the_run) {
  TestParts parts;
  parts.audits.on_states_differ({.incarnation = 1, .step = 5});
  parts.audits.on_states_differ({.incarnation = 2, .step = 70});
  ASSERT_FALSE(parts.stops.has_ended());
  parts.audits.on_states_differ({.incarnation = 3, .step = 70});
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("not the hardware"));
}

TEST(AuditsTest, a_difference_that_follows_a_restart_of_a_script_excludes_no_host) {
  for (const bool is_replacement : {true, false}) {
    AuditedParts parts({.replicas = 3, .is_script = true});
    parts.restart(1, "b");
    parts.enter(1);
    is_replacement ? parts.audit({1, 2, 1}) : parts.audit({1, 1, 2});
    EXPECT_TRUE(parts.audits.rolls_back());
    EXPECT_EQ(parts.stops.has_ended(), is_replacement);
    EXPECT_EQ(parts.workers.cordoned, is_replacement ? TestParts::Names() : TestParts::Names{"c"});
  }
}

TEST(AuditsTest, a_host_that_miscomputes_is_cordoned_and_all_roll_back) {
  AuditedParts parts({.replicas = 3});
  for (const char* name : {"inc-000001-step-000000000004", "inc-000001-step-000000000008"})
    std::filesystem::create_directory(parts.paths.checkpoints() / name);
  parts.audit({1, 2, 1});
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"b"});
  EXPECT_EQ(BadHosts(parts.paths).names(), TestParts::Names{"b"});
  EXPECT_EQ(parts.workers.signals.size(), 3U);
  EXPECT_EQ(parts.groups[1].life.cause(), "silent data corruption");

  Audits later(parts.run, parts.groups, parts.cordon, parts.stops);  // the controller has died
  ASSERT_TRUE(later.rolls_back());
  ASSERT_TRUE(later.finish_rollback());
  EXPECT_EQ(newest_checkpoint_step(parts.config), 4);
  EXPECT_EQ(later.saved_before(), 4);
  EXPECT_FALSE(Audits(parts.run, parts.groups, parts.cordon, parts.stops).rolls_back());
}

TEST(AuditsTest, the_fourth_failed_audit_in_a_day_ends_the_run_and_clears_the_hosts) {
  AuditedParts parts({.replicas = 3});
  parts.audit({2, 1, 1});
  parts.clock.advance(25h);
  for (int i = 0; i < 3; ++i)
    parts.audit({1, 2, 1});
  ASSERT_FALSE(parts.stops.has_ended());
  parts.audit({1, 1, 2});
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("4 audits failed within a day"));
  EXPECT_EQ(BadHosts(parts.paths).names(), TestParts::Names{});
}

TEST(AuditsTest, a_spare_that_arrives_late_still_breaks_a_tie) {
  AuditedParts parts;
  parts.tie(4);
  parts.clock.advance(9s);
  parts.audits.look_for_spare();
  EXPECT_TRUE(parts.audits.waits_for_spare());
  parts.workers.joined.emplace_back("c");
  parts.audits.look_for_spare();
  EXPECT_FALSE(parts.audits.waits_for_spare());
  parts.workers.placed[0] = "c";
  parts.audit({1, 2});
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"b"});
  ASSERT_FALSE(parts.stops.has_ended());
  parts.workers.placed[1] = "a";
  parts.audit({1, 2});
  EXPECT_TRUE(parts.stops.has_ended());
}

TEST(AuditsTest, a_suspect_is_not_moved_until_an_audit_has_settled_the_tie) {
  AuditedParts parts({.spares = 1});
  parts.tie(1);
  ASSERT_TRUE(parts.audits.finish_rollback());
  for (const std::int64_t step : {4, 9}) {
    parts.audits.on_audit({.incarnation = 2, .step = step});
    parts.clock.advance(1s);
    parts.migration.tick();
    EXPECT_EQ(parts.calls(), step == 9 ? TestParts::Calls{"move 0"} : TestParts::Calls{});
  }
  EXPECT_TRUE(parts.audits.accept_completion(20));
}

TEST(AuditsTest, a_run_does_not_complete_on_unaudited_steps_while_a_tie_is_open) {
  AuditedParts parts;
  EXPECT_TRUE(parts.audits.accept_completion(20));
  parts.tie(1);
  for (const bool is_last : {false, false, true}) {
    ASSERT_TRUE(parts.audits.finish_rollback());
    parts.workers.signals.clear();
    EXPECT_FALSE(parts.audits.accept_completion(20));
    EXPECT_FALSE(parts.audits.accept_completion(20));
    EXPECT_TRUE(parts.audits.rolls_back());
    EXPECT_EQ(parts.workers.signals.size(), 2U);
    ASSERT_EQ(parts.stops.has_ended(), is_last);
  }
  EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("steps 6 to 20 were not audited"));
}

TEST(AuditsTest, unaudited_steps_are_repeated_by_two_replicas_for_as_long_as_there_are_two) {
  AuditedParts parts;
  parts.tie(1);
  ASSERT_TRUE(parts.audits.finish_rollback());
  EXPECT_EQ(parts.audits.replicas_needed(), 1);
  EXPECT_FALSE(parts.audits.accept_completion(20));
  EXPECT_EQ(parts.audits.replicas_needed(), 2);
  parts.groups.vacate(parts.groups[1]);
  EXPECT_EQ(parts.audits.replicas_needed(), 1);
}

TEST(AuditsTest, steps_are_not_repeated_if_no_second_replica_could_audit_them) {
  AuditedParts parts;
  parts.tie(1);
  ASSERT_TRUE(parts.audits.finish_rollback());
  parts.groups.vacate(parts.groups[1]);
  EXPECT_TRUE(parts.audits.accept_completion(20));
}

TEST(AuditsTest, a_tie_ends_the_run_if_no_spare_comes) {
  for (const bool may_grow : {false, true}) {
    AuditedParts parts;
    parts.tie(4);
    parts.workers.may_grow = may_grow;
    if (may_grow) parts.clock.advance(10s);
    parts.audits.look_for_spare();
    ASSERT_TRUE(parts.stops.has_ended());
    EXPECT_THAT(parts.stops.outcome().reason, HasSubstr("4 audits failed within a day"));
  }
}

TEST(AuditsTest, spares_do_not_keep_a_nondeterministic_job_going) {
  {
    AuditedParts parts({.spares = 4});
    parts.tie(3);
    parts.workers.placed = {{0, "c"}, {1, "d"}};
    parts.tie(1);
    EXPECT_TRUE(parts.stops.has_ended());
  }
  AuditedParts parts({.spares = 1});  // which never takes part
  parts.tie(6);
  EXPECT_FALSE(parts.stops.has_ended());
  parts.tie(1);
  EXPECT_TRUE(parts.stops.has_ended());
}

}  // namespace

}  // namespace teson::controller

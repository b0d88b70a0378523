#include "teson/controller/control/cordon.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

TEST(CordonTest, undoing_a_drain_does_not_free_a_host_that_miscomputes) {
  TestParts parts({.spares = 1});
  for (const char* host : {"a", "b"})
    ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::drain, .host = host}));
  EXPECT_EQ(parts.workers.cordoned, (TestParts::Names{"a", "b"}));
  parts.cordon.add("b", Cordon::Reason::miscomputes);
  EXPECT_EQ(parts.cordon.census().healthy, 1);
  for (const char* host : {"a", "b"})
    ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::undrain, .host = host}));
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"b"});
}

TEST(CordonTest, the_health_mode_decides_what_follows_from_evidence) {
  for (const auto mode :
       {hosts::HealthMode::ignore, hosts::HealthMode::observe, hosts::HealthMode::act}) {
    TestParts parts({.health = mode});
    parts.cordon.on_unhealthy("a", "its disk fails");
    parts.cordon.remember("a", "its disk fails");
    EXPECT_EQ(parts.cordon.unhealthy_host_of(0), mode == hosts::HealthMode::ignore ? "" : "a");
    EXPECT_EQ(parts.workers.avoided.contains("a"), mode == hosts::HealthMode::act);
    EXPECT_EQ(BadHosts(parts.paths).names().contains("a"), mode == hosts::HealthMode::act);
    EXPECT_TRUE(parts.workers.cordoned.empty());
  }
}

TEST(CordonTest, later_sessions_avoid_a_bad_host_unless_the_user_was_at_fault) {
  TestParts parts({.has_scheduler = true});
  parts.cordon.remember("b", "no GPU");
  Cordon later(parts.run, parts.scaling);
  later.recall();
  EXPECT_EQ(parts.workers.avoided, TestParts::Names{"b"});
  later.settle(/*users_mistake=*/false);
  EXPECT_EQ(parts.scheduler.excluded, TestParts::Names{"b"});
  later.settle(/*users_mistake=*/true);
  EXPECT_EQ(parts.scheduler.excluded, TestParts::Names{});
}

TEST(CordonTest, a_rejected_host_is_handed_in_only_once_as_many_others_have_passed) {
  TestParts parts;
  parts.workers.joined.clear();
  for (const char* host : {"a", "b"}) {
    parts.workers.joined.emplace_back(host);
    parts.supply.on_rejected(host, "no GPU");
  }
  for (const char* host : {"c", "d"}) {
    EXPECT_EQ(BadHosts(parts.paths, "handed_in.tsv").names(), TestParts::Names{});
    parts.workers.joined.emplace_back(host);
    parts.clock.advance(std::chrono::seconds(1));
    parts.supply.tick();
  }
  EXPECT_EQ(BadHosts(parts.paths, "handed_in.tsv").names(), (TestParts::Names{"a", "b"}));
}

TEST(CordonTest, neither_new_sessions_nor_acquittals_lift_the_limit_on_hosts_handed_in) {
  TestParts parts({.spares = 18});
  for (const std::string& host : parts.workers.joined) {
    Cordon session(parts.run, parts.scaling);
    session.remember(host, "a false alarm");
    session.settle(/*users_mistake=*/true);
  }
  EXPECT_EQ(BadHosts(parts.paths, "handed_in.tsv").names(), (TestParts::Names{"a", "b", "c"}));
}

}  // namespace

}  // namespace teson::controller

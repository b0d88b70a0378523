#include "teson/controller/control/fault_injector.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

TEST(FaultInjectorTest, a_fault_that_cannot_be_injected_does_not_keep_the_controller_awake) {
  // The first plan is used up after one fault; the second must spare the last replica.
  for (const char* text : {"kill:every=10s,seed=1,count=1", "kill:every=10s,seed=1"}) {
    TestParts parts;
    const job::FaultPlan plan = job::parse_faults({text}).value();
    FaultInjector injector(parts.run, parts.groups, plan);
    EXPECT_LT(injector.deadline(), now() + 15s);
    parts.clock.advance(1min);
    injector.inject_due();
    injector.inject_due();
    EXPECT_EQ(parts.workers.signals.size(), 1U);
    EXPECT_GT(injector.deadline(), now());
  }
}

}  // namespace
}  // namespace teson::controller

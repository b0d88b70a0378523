#include "teson/reliability/infiniband_ports.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_clock.h"
#include "teson/base/test_folder.h"

namespace teson::reliability {
namespace {

TEST(InfinibandPorts, a_lost_port_is_a_fault_and_a_flap_or_an_unused_port_is_none) {
  using namespace std::chrono_literals;
  const TestFolder folder;
  TestClock clock;
  folder.write("mlx5_0/ports/1/state", "4: ACTIVE\n");
  folder.write("mlx5_0/ports/1/counters/link_downed", "3\n");
  folder.write("mlx5_1/ports/1/state", "1: DOWN\n");
  folder.write("efa_0/ports/1/state", "4: ACTIVE\n");  // without counters
  InfinibandPorts ports(folder.path());
  const auto look_after = [&](Duration time, const char* state) {
    clock.advance(time);
    folder.write("mlx5_0/ports/1/state", state);
    return ports.look();
  };
  const auto is_fault = [](bool is_sick) {
    return testing::ElementsAre(testing::FieldsAre(is_sick, testing::HasSubstr("mlx5_0/ports/1")));
  };
  EXPECT_THAT(look_after(1h, "4: ACTIVE\n"), testing::IsEmpty());
  folder.write("mlx5_0/ports/1/counters/link_downed", "4\n");
  EXPECT_THAT(look_after(1min, "1: DOWN\n"), is_fault(false));
  EXPECT_THAT(look_after(8s, "4: ACTIVE\n"), is_fault(false));
  EXPECT_THAT(look_after(8s, "1: DOWN\n"), is_fault(false));
  EXPECT_THAT(look_after(10s, "2: INIT\n"), is_fault(true));
  EXPECT_THAT(look_after(9min, "4: ACTIVE\n"), is_fault(true));
  EXPECT_THAT(look_after(1min, "4: ACTIVE\n"), is_fault(false));
}

}  // namespace
}  // namespace teson::reliability

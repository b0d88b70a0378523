#include "teson/reliability/policy.h"

#include <gtest/gtest.h>

namespace teson::reliability {
namespace {

struct Row {
  const char* situation;
  Situation now;
  Action action;
};

constexpr Row rows[] = {
    // Its processes have ended.
    {"a worker has crashed", {}, Action::start_again},
    {"on the only machine", {.others = Others::here}, Action::start_again},
    {"there are spares, but its machine is fit", {.has_spare = true}, Action::start_again},
    {"its machine is lost", {.machine_is_lost = true, .has_spare = true}, Action::replace},
    {"its machine is lost, none stands by", {.machine_is_lost = true}, Action::go_on_smaller},
    {"it ends there again and again",
     {.machine_is_sick = true, .has_spare = true},
     Action::replace},
    {"the same, and none stands by", {.machine_is_sick = true}, Action::start_again},
    {"no group is left", {.others = Others::nobody}, Action::resume},
    {"no group is left, nor its machine",
     {.machine_is_lost = true, .others = Others::nobody, .has_spare = true},
     Action::resume},
    {"it never starts, others train elsewhere", {.cannot_start = true}, Action::go_on_smaller},
    {"it never starts, but a spare machine may do better",
     {.machine_is_sick = true, .cannot_start = true, .has_spare = true},
     Action::replace},
    {"it never starts, on the only machine",
     {.cannot_start = true, .others = Others::here},
     Action::stop},
    {"nobody ever starts", {.cannot_start = true, .others = Others::nobody}, Action::stop},
    {"no step gets past it", {.fails_alike = true, .has_spare = true}, Action::stop},
    {"the restarts are used up", {.has_spare = true, .may_restart = false}, Action::stop},
    // It trains.
    {"nothing is wrong", {.has_ended = false, .has_spare = true}, Action::stay},
    {"its machine is sick",
     {.has_ended = false, .machine_is_sick = true, .has_spare = true},
     Action::move},
    {"its machine is sick, none stands by",
     {.has_ended = false, .machine_is_sick = true},
     Action::stay},
    {"only it has the state",
     {.has_ended = false, .machine_is_sick = true, .others = Others::nobody, .has_spare = true},
     Action::stay},
    {"it is the only replica",
     {.has_ended = false,
      .machine_is_sick = true,
      .others = Others::nobody,
      .has_spare = true,
      .is_only_replica = true},
     Action::resume},
    {"half of the machines seem to be sick",
     {.has_ended = false, .machine_is_sick = true, .has_spare = true, .may_give_up = false},
     Action::stay},
    {"the restarts are used up, but it lives",
     {.has_ended = false, .machine_is_sick = true, .has_spare = true, .may_restart = false},
     Action::move},
};

TEST(Policy, table) {
  for (const Row& row : rows)
    EXPECT_EQ(to_string(decide(row.now).action), to_string(row.action)) << row.situation;
}

}  // namespace
}  // namespace teson::reliability

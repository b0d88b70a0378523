#include "teson/job/event_fields.h"

#include <optional>
#include <tuple>
#include <vector>

#include <gtest/gtest.h>

namespace teson::job {
namespace {

TEST(EventFields, a_stored_failure_gets_its_kind_and_rank) {
  using Row = std::tuple<const char*, FailureKind, std::optional<int>>;
  for (const auto& [cause, kind, rank] : std::vector<Row>{
           {"SIGKILL", FailureKind::sigkill, std::nullopt},
           {"rank 12 on 'n2': SIGKILL: probably an OOM kill", FailureKind::sigkill, 12},
           {"the launcher on 'n2': exit code 1", FailureKind::exit_code, std::nullopt},
           {"faulty host 'n2': hang", FailureKind::hang, std::nullopt},
           {"hang of all ranks", FailureKind::hang, std::nullopt},
           {"rank 0 on 'n1': KeyError: 'a': SIGKILL", FailureKind::other, 0},
           {"the machine's memory ran out", FailureKind::out_of_memory, std::nullopt},
           {"rank ", FailureKind::other, std::nullopt}}) {
    EventRecord event{.kind = EventKind::failure, .cause = cause};
    classify_stored_event(event);
    EXPECT_EQ(event.failure_kind, kind) << cause;
    EXPECT_EQ(event.rank, rank) << cause;
  }
}

TEST(EventFields, written_fields_are_read_back_whatever_the_text_says) {
  auto event = parse_event_record(to_json(EventRecord{.kind = EventKind::failure,
                                                      .cause = "SIGKILL",
                                                      .failure_kind = FailureKind::hang,
                                                      .rank = 3,
                                                      .topic = Topic::host_faulty}));
  ASSERT_TRUE(event);
  classify_stored_event(*event);
  EXPECT_EQ(event->failure_kind, FailureKind::hang);
  EXPECT_EQ(event->rank, 3);
  EXPECT_EQ(event->topic, Topic::host_faulty);
}

}  // namespace
}  // namespace teson::job

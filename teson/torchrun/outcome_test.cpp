#include "teson/torchrun/outcome.h"

#include <filesystem>
#include <map>
#include <sstream>
#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/enum_value.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"

namespace teson::torchrun {
namespace {

using Ending = RankFailure::Kind;

const RankFailure in_validation{0, Ending::exception, "KeyError: 'accuracy'",
                                "  File \"train.py\", line 9\nKeyError"};
const RankFailure in_upload{0, Ending::exception, "KeyError: 'token'",
                            "  File \"train.py\", line 30\nKeyError"};
const RankFailure on_gpu{0, Ending::gpu_error, "AcceleratorError: device-side assert", "Traceback"};
const RankFailure by_exit{
    .kind = Ending::exit_code, .cause = "exit code 1", .is_scripts_status = true};
const RankFailure of_launcher{0, Ending::exit_code, "exit code 1"};
const RankFailure as_victim{0, Ending::collective, "RuntimeError: Connection closed", "Traceback"};
const RankFailure by_kill{0, Ending::kill, "SIGKILL"};
const RankFailure by_crash{0, Ending::crash, "SIGSEGV"};
const RankFailure by_abort{0, Ending::abort, "SIGABRT"};

// An attempt of a script that saves after every tenth step.
EndedAttempt steps(std::int64_t first, std::int64_t last, std::optional<RankFailure> failure = {}) {
  return {.failure = std::move(failure),
          .first_step = first,
          .last_step = last,
          .furthest_step = last,
          .saved_step = last / 10 * 10};
}

struct OutcomeRow {
  std::vector<EndedAttempt> attempts;  // Each but the last is followed by a restart.
  Outcome::Kind kind;
  const char* reason = "";
};

void expect_outcomes(const std::vector<OutcomeRow>& rows) {
  for (const OutcomeRow& row : rows) {
    SCOPED_TRACE(testing::Message() << "row " << &row - rows.data());
    for (std::size_t count = 1; count < row.attempts.size(); ++count)
      EXPECT_EQ(decide_outcome({row.attempts.data(), count}, 20).kind, Outcome::Kind::restarts);
    const Outcome outcome = decide_outcome(row.attempts, 20);
    EXPECT_EQ(outcome.kind, row.kind);
    EXPECT_THAT(outcome.reason, testing::HasSubstr(row.reason));
  }
}

// Reads an example such as "0-10 exception, 3x 10-14 SIGKILL".
std::vector<EndedAttempt> read_example(std::string_view example) {
  const std::map<std::string, std::optional<RankFailure>> endings{
      {"success", std::nullopt}, {"exception", in_validation}, {"exit", by_exit},
      {"SIGSEGV", by_crash},     {"SIGABRT", by_abort},        {"SIGKILL", by_kill}};
  std::vector<EndedAttempt> attempts;
  while (!example.empty()) {
    std::istringstream words{std::string(take_until(example, ','))};
    int times = 1, first = 0, last = 0;
    char sign = 0;
    words >> first >> sign;
    if (sign == 'x') {
      times = first;
      words >> first >> sign;
    }
    std::string ending;
    words >> last >> ending;
    const bool exports = ending == "export";
    if (exports) words >> ending;
    EndedAttempt attempt = steps(first, last, endings.at(ending));
    attempt.has_only_final_export = exports;
    attempts.insert(attempts.end(), times, attempt);
  }
  return attempts;
}

TEST(Outcome, follows_the_table_of_the_manual) {
  const std::string page =
      read_file(std::filesystem::path(TESON_SOURCE_DIR) / "docs/reference/torchrun.md").value();
  constexpr std::string_view heading = "| Rule | Example | Outcome |\n|---|---|---|\n";
  ASSERT_THAT(page, testing::HasSubstr(heading));
  std::vector<OutcomeRow> rows;
  auto rest = std::string_view(page).substr(page.find(heading) + heading.size());
  while (rest.starts_with('|')) {
    std::string_view row = take_line(rest);
    row.remove_prefix(row.rfind("| `") + 3);
    const std::string_view example = take_until(row, '`');
    row.remove_prefix(3);
    rows.push_back(
        {read_example(example), enum_value<Outcome::Kind>(take_until(row, ' ')).value()});
  }
  EXPECT_GT(rows.size(), 8U);
  expect_outcomes(rows);
}

TEST(Outcome, a_crash_after_the_scripts_end_has_skipped_nothing) {
  RankFailure at_exit = by_crash;
  at_exit.has_script_ended = true;
  expect_outcomes({{{steps(0, 30, at_exit), steps(30, 30)}, Outcome::Kind::completed}});
}

TEST(Outcome, a_restart_without_a_step_completes_only_what_was_saved_and_did_not_fail) {
  using Kind = Outcome::Kind;
  expect_outcomes({
      {{steps(0, 0)}, Kind::completed},
      {{steps(0, 0, in_upload), steps(0, 0)}, Kind::completed},
      {{steps(0, 30, by_kill), steps(30, 30)}, Kind::completed},
      {{steps(0, 30, of_launcher), steps(30, 30)}, Kind::completed},
      {{steps(0, 30, by_kill), steps(30, 30, in_upload), steps(30, 30)}, Kind::completed},
      {{steps(0, 30, in_validation), steps(30, 30)}, Kind::failed, "with KeyError: 'accuracy'"},
      {{steps(0, 30, on_gpu), steps(30, 30)}, Kind::failed, "device-side assert"},
      {{steps(0, 30, by_exit), steps(30, 30, by_kill), steps(30, 30)}, Kind::failed, "exit code 1"},
      {{steps(0, 14, by_kill), steps(10, 10)}, Kind::failed, "up to step 14 without saving"},
      {{steps(0, 4, by_kill), steps(0, 0)}, Kind::failed, "up to step 4 without saving"},
  });
  std::vector after_the_loop{steps(0, 30, in_upload), steps(30, 30)};
  after_the_loop[0].is_past_stage = true;
  EXPECT_EQ(decide_outcome(after_the_loop, 1).kind, Kind::failed);
  after_the_loop[1].is_past_stage = true;
  EXPECT_EQ(decide_outcome(after_the_loop, 1).kind, Kind::completed);
  const std::vector after_a_lost_host{steps(0, 14), steps(10, 10)};
  EXPECT_EQ(decide_outcome(after_a_lost_host, 0).kind, Kind::failed);
}

TEST(Outcome, failures_without_a_new_step_end_the_run) {
  using Kind = Outcome::Kind;
  const auto times = [](std::size_t count, const EndedAttempt& attempt) {
    return std::vector(count, attempt);
  };
  expect_outcomes({
      {times(3, {in_upload}), Kind::failed, "3 attempts failed"},
      {times(10, {by_kill}), Kind::failed, "10 attempts failed"},
      {times(21, {.failure = in_upload, .may_get_further = true}), Kind::failed,
       "--max-restarts 20 is used up"},
      {times(21, {.failure = in_upload, .falls_back = true}), Kind::failed,
       "--max-restarts 20 is used up"},
      {times(1, {.failure = in_upload, .has_only_final_export = true}), Kind::failed,
       "from step 0 again"},
      {times(3, {.failure = as_victim, .has_only_final_export = true}), Kind::failed,
       "3 attempts failed"},
      {times(10, {.failure = by_kill, .has_only_final_export = true}), Kind::failed,
       "10 attempts failed"},
      {{steps(0, 5, in_upload), steps(0, 5, in_upload), steps(0, 6, in_upload),
        steps(0, 6, in_upload), steps(0, 6, in_validation)},
       Kind::failed,
       "3 attempts failed"},
  });
}

}  // namespace
}  // namespace teson::torchrun

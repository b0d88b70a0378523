#include <array>
#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "teson/controller/replay/compare_runs.h"

namespace teson::apps {
namespace {

Result<int> diff_runs(const std::array<std::string, 2>& dirs) {
  TESON_TRY(const auto left, controller::RecordedRun::read(dirs[0]));
  TESON_TRY(const auto right, controller::RecordedRun::read(dirs[1]));
  TESON_TRY(const auto found, controller::compare_runs(left, right));
  if (found.steps == 0) {
    return fail(ErrorKind::invalid,
                "the runs have records of no common step; restore their metrics.jsonl");
  }
  if (found.differs_at) {
    fmt::print("The runs first differ at step {}.\n{}", *found.differs_at, found.details);
  } else {
    fmt::print("No difference in the {} steps that both runs have.\n", found.steps);
  }
  if (found.digests < found.steps) {
    fmt::print("{} steps have no gradient digest, and were compared by loss and ledger.\n",
               found.steps - found.digests);
  }
  return found.differs_at ? ExitStatus::failed : ExitStatus::done;
}

}  // namespace

void add_diff(Commands& commands) {
  auto [command, dirs] = commands.add(
      "diff", "Name the first step at which two runs differ, and why. Exits with 1 if they do",
      diff_runs);
  command->add_option("run_a", dirs->front(), "Run directory")->required();
  command->add_option("run_b", dirs->back(), "Another run directory")->required();
}

}  // namespace teson::apps

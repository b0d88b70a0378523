#include <cstdint>
#include <cstdio>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/controller/replay/replay.h"
#include "teson/controller/session/debugging.h"

namespace teson::apps {
namespace {

struct ReplayArguments : controller::ReplayRequest {
  bool json = false, debug = false;
};

Result<void> replay(const ReplayArguments& arguments) {
  if (arguments.debug) {
    TESON_TRY(const auto folder, controller::prepare_debugging_step(arguments));
    return fail(controller::exec_debugging(folder));
  }
  TESON_TRY(const auto explanation, controller::replay_step(arguments));
  fmt::print("{}", arguments.json ? explanation.json + "\n" : explanation.text);
  std::fflush(stdout);
  if (explanation.difference.empty()) return {};
  return fail(ErrorKind::failed, explanation.difference);
}

int run_replay(const ReplayArguments& arguments) {
  const auto ended = replay(arguments);
  const bool is_stopped = !ended && ended.error().kind == ErrorKind::aborted;
  return is_stopped ? ExitStatus::interrupted : status_of(ended);
}

}  // namespace

void add_replay(Commands& commands) {
  auto [command, arguments] =
      commands.add("replay",
                   "Compute a step of a run again from the checkpoint before it, and show "
                   "its lanes, its largest "
                   "gradients and its samples with the highest loss. The run is not changed",
                   run_replay);
  command->add_option("run", arguments->run, "Run directory")->required();
  command->add_option("--step", arguments->step, "The step, as in metrics.jsonl")
      ->required()
      ->check(number_from<std::int64_t>(1, 1'000'000'000'000));
  add_overrides(*command, arguments->overrides);
  command->get_option("--set")->description(
      "Override a key, such as cluster.shards=8 for a model that does not fit one worker");
  command->add_flag("--json", arguments->json, "Print one JSON object instead");
  command
      ->add_flag("--debug", arguments->debug,
                 "Run a Python model eagerly in this process, and stop in the step with pdb")
      ->excludes("--json");
}

}  // namespace teson::apps

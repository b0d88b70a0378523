#include <algorithm>
#include <cstdlib>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/append.h"
#include "teson/base/file.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/controller/storage/resume.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/summary.h"

namespace teson::controller {
namespace {

// The script's Python has the list of the settings that any resume may change.
bool differ_only_freely(const job::Config& before, const job::Config& config) {
  const auto python = hosts::model_python(config);
  if (!python) return false;
  auto words = data::python_command("teson.launch.arguments", python->string());
  words.push_back(std::to_string(before.script.command.size()));
  append(words, before.script.command);
  append(words, config.script.command);
  return hosts::output_of(words).value_or("") == "free";
}

bool has_script_ended(const job::Config& config) {
  const auto summary = job::read_summary(job::RunPaths{job::run_dir(config)}.summary());
  return job::is_script(config) && summary && summary->status == "completed";
}

// A run takes changed settings by a rewind to its newest checkpoint. Without a rewind, RunFolder
// refuses them. A script that has ended would overwrite its results, so only --rewind changes it.
Result<std::optional<Rewind>> choose_rewind(const Draft& draft) {
  const job::Config& config = draft.config;
  const SessionOptions& options = draft.options;
  if (!draft.before || config.script.torchrun) return options.rewind;
  const auto differences = job::config_difference(*draft.before, config);
  if (differences.empty()) return options.rewind;
  const bool has_other_arguments = std::ranges::any_of(
      differences, [](const auto& difference) { return difference.key == "script.command"; });
  const bool is_accepted =
      !hosts::variable(accept_changes_variable).empty() ||
      (!options.start_from.empty() && is_at_origin({job::run_dir(config)})) ||
      (has_other_arguments && differences.size() == 1 && differ_only_freely(*draft.before, config));
  if (options.rewind && has_other_arguments && !is_accepted) {
    return fail(ErrorKind::invalid,
                "--rewind: the script's arguments differ from the run's. Add --accept-changes, or "
                "leave this run as it is, and branch it with --start-from");
  }
  if (options.rewind || !is_accepted || has_script_ended(config) || !has_checkpoint(config))
    return options.rewind;
  TESON_TRY_VOID(check_amendments(*draft.before, config, newest_checkpoint_step(config)));
  return Rewind{};
}

Error in_start_from(const Error& error) {
  return error.in("--start-from");
}

Result<void> start_branch(const Draft& draft) {
  const job::Config& config = draft.config;
  TESON_TRY_VOID(draft.branch->check(config));
  if (begins_stage(draft)) return {};
  TESON_TRY(const auto locked,
            job::RunFolder::open(job::run_dir(config), config, draft.folder_options));
  return draft.branch->begin(config, /*corpus=*/nullptr, draft.stop);
}

}  // namespace

Result<void> find_origin(Draft& draft, bool may_write) {
  if (const char* secret = std::getenv(hosts::secret_variable))
    draft.folder_options.secret = secret;
  // Only the first pod sees the cluster's folders.
  if (draft.options.start_from.empty() || draft.options.on) return {};
  TESON_TRY(draft.branch,
            Branch::plan(draft.config, draft.options.start_from).map_error(in_start_from));
  if (!draft.branch) return {};
  draft.before = draft.branch->before();
  return may_write ? draft.branch->take_inputs(draft.folder_options) : Result<void>();
}

Result<void> choose_start(Draft& draft) {
  const job::Config& config = draft.config;
  const SessionOptions& options = draft.options;
  // Outside the run's folder they are not moved aside with it, and would be resumed from.
  if (options.start_anew && !config.checkpoint.dir.empty() && has_checkpoint(config)) {
    return fail(ErrorKind::invalid,
                "--start-anew does not move the checkpoints in '{}' (checkpoint.dir): "
                "move them away, or name another folder",
                config.checkpoint.dir);
  }
  draft.folder_options.start_anew = options.start_anew;
  if (draft.branch) return start_branch(draft).map_error(in_start_from);
  TESON_TRY(const auto rewind, choose_rewind(draft));
  if (!rewind) return options.start_anew ? Result<void>() : refuse_unfinished_rewind(config);
  const auto rewound = rewind_run(config, *rewind, draft.folder_options, draft.stop);
  return rewound || !options.rewind ? rewound : fail(rewound.error().in("--rewind"));
}

Result<void> begin_stage(const Draft& draft) {
  const auto begun = draft.branch->check(draft.config).and_then([&] {
    return draft.branch->begin(draft.config, &draft.corpus->corpus, draft.stop);
  });
  return begun.map_error(in_start_from);
}

}  // namespace teson::controller

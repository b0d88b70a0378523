#include "teson/torchrun/lateness.h"

#include <algorithm>
#include <ranges>

#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/torchrun/job_progress.h"
#include "teson/torchrun/options.h"

namespace teson::torchrun {
namespace {

// Only the file system's times are compared, since this host's clock may differ. Without a summary,
// the time is the earliest possible.
std::filesystem::file_time_type end_of(const job::RunPaths& paths) {
  std::error_code code;
  return std::filesystem::last_write_time(paths.summary(), code);
}

// The inputs include the script and its modules.
bool has_newer_input(const job::RunPaths& paths) {
  const auto end = end_of(paths);
  const History history = read_history(paths);
  return std::ranges::any_of(std::views::keys(history.inputs), [&](const std::string& name) {
    std::error_code code;
    return name.starts_with('/') && std::filesystem::is_regular_file(name, code) &&
           std::filesystem::last_write_time(name, code) > end;
  });
}

}  // namespace

Lateness::Lateness(const job::Config& config, const std::filesystem::path& folder)
    : config_(config), earlier_end_(end_of({folder})) {}

bool Lateness::has_missed_run(const std::filesystem::path& folder) const {
  const job::RunPaths paths{folder};
  const auto summary = job::read_summary(paths.summary());
  if (!summary || summary->status != "completed") return false;
  if (end_of(paths) > earlier_end_) return true;
  const auto completed = job::load_config(paths.config());
  return completed && completed->script.command == config_.script.command &&
         option(*completed, "rdzv-id") == option(config_, "rdzv-id") && !has_newer_input(paths);
}

}  // namespace teson::torchrun

#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/job/run_folder.h"

namespace teson::job {

/// A line of logged/metrics.jsonl, which has a run's further curves (docs/formats/run_folder.md).
struct LoggedMetrics {
  std::int64_t step = 0;
  std::map<std::string, double> values;
  bool is_of_call = false;  ///< A replicated actor has logged it, and may log more at this step.
};

std::filesystem::path logged_metrics_path(const RunPaths& paths);
/// `invalid` for a damaged or unfinished line. Leaves out the values that are not numbers.
Result<LoggedMetrics> parse_logged_metrics(std::string_view line);
Result<void> log_metrics(const RunPaths& paths, const LoggedMetrics& metrics);

}  // namespace teson::job

#include "teson/job/logged_metrics.h"

#include <cerrno>
#include <fstream>

#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/json.h"

namespace teson::job {

std::filesystem::path logged_metrics_path(const RunPaths& paths) {
  return paths.dir / "logged/metrics.jsonl";
}

Result<LoggedMetrics> parse_logged_metrics(std::string_view line) {
  TESON_TRY(const nlohmann::json json, parse_json(line));
  if (!json.contains("step") || !json["step"].is_number_integer() || !json.contains("metrics") ||
      !json["metrics"].is_object())
    return fail(ErrorKind::invalid, "expected a step and its metrics");
  LoggedMetrics metrics;
  metrics.step = json["step"].get<std::int64_t>();
  metrics.is_of_call = json.contains("call");
  for (const auto& each : json["metrics"].items()) {
    if (each.value().is_number()) metrics.values[each.key()] = each.value().get<double>();
  }
  return metrics;
}

Result<void> log_metrics(const RunPaths& paths, const LoggedMetrics& metrics) {
  const std::filesystem::path path = logged_metrics_path(paths);
  TESON_TRY_VOID(make_folders(path.parent_path()));
  const nlohmann::ordered_json line = {{"step", metrics.step}, {"metrics", metrics.values}};
  std::ofstream file(path, std::ios::app);
  if (!(file << dump_json(line) + '\n' << std::flush)) return fail_errno("write", path, errno);
  return {};
}

}  // namespace teson::job

#include "teson/cluster/python_plan.h"

#include <cerrno>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "teson/cluster/preflight.h"
#include "teson/cluster/python_model.h"
#include "teson/console/output.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {
namespace {

// The exports of one model, by batch.sequences. It removes those that it has made.
class PlanExports {
 public:
  explicit PlanExports(std::stop_token stop) : stop_(std::move(stop)) {}
  ~PlanExports() {
    std::error_code code;
    for (const std::filesystem::path& folder : made_)
      std::filesystem::remove_all(folder, code);
  }
  PlanExports(const PlanExports&) = delete;
  PlanExports& operator=(const PlanExports&) = delete;

  void add(const job::Config& config, std::filesystem::path folder) {
    folders_[config.batch.sequences] = std::move(folder);
  }

  Result<std::filesystem::path> folder_for(const job::Config& config) {
    if (const auto found = folders_.find(config.batch.sequences); found != folders_.end())
      return found->second;
    std::error_code code;
    std::string folder = std::filesystem::temp_directory_path(code) / "teson-plan-XXXXXX";
    if (code) return fail_errno("find the temporary folder (TMPDIR)", code.value());
    if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make '" + folder + "'", errno);
    made_.emplace_back(folder);
    TESON_TRY_VOID(describe_python_model(config, folder, stop_));
    add(config, folder);
    return made_.back();
  }

 private:
  std::stop_token stop_;
  std::map<int, std::filesystem::path> folders_;
  std::vector<std::filesystem::path> made_;
};

Result<PythonPlan> plan_from(const job::Config& config, std::shared_ptr<PlanExports> exports) {
  TESON_TRY(const auto folder, exports->folder_for(config));
  TESON_TRY(const auto exported, weights::read_exported_model(folder));
  plan::ParameterTable table{.has_hooks = exported.route == job::Route::hooks,
                             .reads_tokens = job::has_corpus(config),
                             .forward_flops = exported.forward_flops,
                             .backward_flops = exported.backward_flops};
  for (const weights::ExportedParameter& parameter : exported.parameters) {
    table.rows.push_back({parameter.name, parameter.shape,
                          parameter.kind == weights::ExportedParameter::Kind::frozen});
  }
  const auto dry_run = [exports = std::move(exports)](job::Config tried) -> Result<std::string> {
    tried.train.route = job::Route::compiler;
    TESON_TRY(const auto program, exports->folder_for(tried));
    return dry_run_exported(tried, program);
  };
  return PythonPlan{plan::describe_table(config, table), dry_run, exported.recomputes};
}

}  // namespace

Result<PythonPlan> plan_python_model(const job::Config& config, const std::stop_token& stop) {
  return plan_from(config, std::make_shared<PlanExports>(stop));
}

Result<PythonPlan> plan_prepared_model(const job::Config& config, const std::stop_token& stop) {
  auto exports = std::make_shared<PlanExports>(stop);
  exports->add(config, job::model_dir(config));
  return plan_from(config, std::move(exports));
}

Result<void> fit_python_model(job::Config& config, int hosts, GpuCheck check,
                              const std::stop_token& stop) {
  if (!job::is_python_model(config) || !job::supports(config, job::Feature::memory_check))
    return {};
  TESON_TRY(const auto python, plan_prepared_model(config, stop));
  if (config.train.device != job::DeviceKind::cuda)
    return fit_memory(config, hosts, python.model, python.dry_run);
  check.dry_run = python.dry_run;
  TESON_TRY(const std::string notes, fit_gpu_memory(config, python.model, check));
  console::tell(notes);
  return {};
}

Result<std::string> check_python_submission(job::Config config, GpuCheck check,
                                            const std::stop_token& stop) {
  if (!job::supports(config, job::Feature::memory_check) || !job::has_corpus(config)) return "";
  config.train.device = job::DeviceKind::cuda;
  const auto python = plan_python_model(config, stop);
  if (!python) {
    console::tell_message("the job's memory is checked once it starts: " + python.error().message);
    return "";
  }
  check.dry_run = python->dry_run;
  return fit_gpu_memory(config, python->model, check);
}

}  // namespace teson::cluster

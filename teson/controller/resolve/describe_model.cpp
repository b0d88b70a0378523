#include <cerrno>
#include <cstdlib>
#include <map>
#include <mutex>
#include <utility>
#include <vector>

#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/installed_torch.h"
#include "teson/job/model_kind.h"
#include "teson/weights/exported_model.h"

namespace teson::controller {
namespace {

// The dry runs of one model, and for a Python model its exports by batch.sequences. It removes the
// exports that it has made.
class DryRuns {
 public:
  explicit DryRuns(std::stop_token stop) : stop_(std::move(stop)) {}
  ~DryRuns() {
    std::error_code code;
    for (const std::filesystem::path& folder : made_)
      std::filesystem::remove_all(folder, code);
  }
  DryRuns(const DryRuns&) = delete;
  DryRuns& operator=(const DryRuns&) = delete;

  void add(const job::Config& config, std::filesystem::path folder) {
    folders_[config.batch.sequences] = std::move(folder);
  }

  Result<std::filesystem::path> folder_for(const job::Config& config) {
    if (const auto found = folders_.find(config.batch.sequences); found != folders_.end())
      return found->second;
    std::error_code code;
    std::string folder = std::filesystem::temp_directory_path(code) / "teson-plan-XXXXXX";
    if (code) return fail_errno("find the temporary folder (TMPDIR)", code.value());
    if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make", folder, errno);
    made_.emplace_back(folder);
    TESON_TRY_VOID(describe_python_model(config, folder, stop_));
    add(config, folder);
    return made_.back();
  }

  // A dry run needs no GPU and takes seconds. It measures every train.recompute.
  Result<std::string> output_for(job::Config config) {
    const std::scoped_lock lock(mutex_);
    config.train.recompute.reset();
    if (job::is_python_model(config)) config.train.route = job::Route::compiler;
    const std::string text = job::to_toml(config);
    if (const auto known = outputs_.find(text); known != outputs_.end()) return known->second;
    std::vector<std::string> arguments{"dry-run", text};
    if (job::is_python_model(config)) {
      TESON_TRY(arguments.emplace_back(), folder_for(config));
    }
    TESON_TRY(const auto output, hosts::ask_worker(arguments));
    return outputs_[text] = output;
  }

 private:
  std::stop_token stop_;
  std::mutex mutex_;
  std::map<std::string, std::string> outputs_;  // by configuration
  std::map<int, std::filesystem::path> folders_;
  std::vector<std::filesystem::path> made_;
};

}  // namespace

Result<DescribedModel> describe_model(const Draft& draft, const job::Config& config) {
  const auto dry_runs = std::make_shared<DryRuns>(draft.stop);
  const auto dry_run = [dry_runs](const job::Config& tried) { return dry_runs->output_for(tried); };
  if (job::is_built_in(config)) {
    std::optional<std::uint64_t> vocabulary;
    if (draft.pretrained.tokenizer) vocabulary = draft.pretrained.tokenizer->vocabulary_size();
    TESON_TRY(const auto shape, job::model_shape(config, vocabulary));
    return DescribedModel{plan::describe_llama(config, shape), dry_run};
  }
  if (draft.folder) dry_runs->add(config, job::model_dir(config));
  TESON_TRY(const auto folder, dry_runs->folder_for(config));
  TESON_TRY(const auto exported, weights::read_exported_model(folder));
  const plan::PythonModel table{.rows = exported.parameters,
                                .has_hooks = exported.route == job::Route::hooks,
                                .bf16_weights = exported.bf16_weights,
                                .reads_tokens = job::has_corpus(config),
                                .forward_flops = exported.forward_flops,
                                .backward_flops = exported.backward_flops};
  return DescribedModel{plan::describe_table(config, table), dry_run, exported.recomputes};
}

}  // namespace teson::controller

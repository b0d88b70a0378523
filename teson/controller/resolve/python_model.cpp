#include <algorithm>
#include <utility>
#include <vector>

#include <nlohmann/json.hpp>

#include "teson/base/file_exists.h"
#include "teson/base/json.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/controller/storage/resume.h"
#include "teson/data/job_data.h"
#include "teson/data/python_helper.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/model_kind.h"
#include "teson/job/parallel_rules.h"
#include "teson/job/resources.h"
#include "teson/job/skipped_batches.h"
#include "teson/weights/base_model.h"
#include "teson/weights/exported_model.h"

namespace teson::controller {
namespace {

// What teson.training.models.export.prepare is asked.
struct ExportRequest {
  std::filesystem::path folder;
  bool describes = false;  // no weights are read or written
  bool resumes = false;
  bool packed = false;        // batches get positions, if the model takes them
  std::size_t last_rows = 0;  // of the last validation batch of a corpus
  std::string obstacle;       // why the compiler cannot serve, if that is known
  const data::PreparedCorpus* corpus = nullptr;
  nlohmann::json check;                        // see check_request
  std::unique_ptr<data::PythonHelper> helper;  // null: a new one
};

// The global batches of the first steps, counted from 0.
Result<std::vector<std::int64_t>> first_batches(const job::Config& config) {
  constexpr std::int64_t steps_max = 16;
  TESON_TRY(const auto skipped, job::SkippedBatches::parse(config.data.skip_batches));
  std::vector<std::int64_t> batches;
  for (std::int64_t step = 1; step <= std::clamp<std::int64_t>(config.train.steps, 1, steps_max);
       ++step)
    batches.push_back(skipped.batch_of(step) - 1);
  return batches;
}

Result<nlohmann::json> run_export(const job::Config& config, ExportRequest& request,
                                  const std::stop_token& stop) {
  auto helper = std::move(request.helper);
  if (!helper) {
    TESON_TRY(helper, model_helper(config, stop));
  }
  TESON_TRY(const auto batches, first_batches(config));
  return ask_model_python(*helper, config,
                          {{"command", "model"},
                           {"settings", {{"describe", request.describes}}},
                           {"folder", request.folder.string()},
                           {"resumes", request.resumes},
                           {"keeps_weights", !request.describes && has_checkpoint(config)},
                           {"first_batches", batches},
                           {"check", request.check},
                           {"keeps_base", weights::builds_on_base_model(config)},
                           {"packed", request.packed},
                           {"last_rows", request.last_rows},
                           {"obstacle", request.obstacle}});
}

std::string obstacle_to_compiler(const job::Config& config) {
  if (config.train.engine == job::EngineKind::eager) return "train.engine = \"eager\"";
  if (const std::string key = job::experts_key(config); !key.empty()) return key + " is set";
  if (!file_exists(hosts::program_folder() / "teson-worker"))
    return "this build of Tesón has no teson-worker";
  const auto torch = hosts::torch_library_path();
  return torch ? "" : torch.error().message;
}

// What teson.training.models.export.verify is asked. Only a new run is compared with eager PyTorch.
Result<nlohmann::json> check_request(const job::Config& config, const ExportRequest& request) {
  const bool splits = !job::model_parallel_key(config.cluster).empty();
  const bool compares = !request.describes && !request.resumes;
  // With train.route = "compiler" there is no choice, and the workers report what fails.
  if (!compares && !splits && config.train.route != job::Route::automatic) return nlohmann::json();
  TESON_TRY(const auto command, hosts::worker_command({"check-exported", job::to_toml(config)}));
  nlohmann::json check{{"command", command}, {"splits", splits}};
  if (!compares) return check;
  check["memory"] = job::usable_memory();
  if (request.corpus == nullptr) return check;
  TESON_TRY(
      const auto sampler,
      data::Sampler::make(request.corpus->train(), data::sampler_options(config, *request.corpus)));
  TESON_TRY(const auto batches, first_batches(config));
  TESON_TRY(const auto batch, sampler.read(static_cast<std::uint64_t>(batches.front()), 0, 0));
  check["tokens"] = batch.tokens;
  check["positions"] = batch.positions;
  return check;
}

// The answer's "route" is that of the files in the folder.
Result<nlohmann::json> export_model(const job::Config& config, ExportRequest request,
                                    const std::stop_token& stop) {
  const bool tries = job::model_kind(config) == job::ModelKind::python_compiled;
  if (tries) request.obstacle = obstacle_to_compiler(config);
  if (tries && request.obstacle.empty()) {
    TESON_TRY(request.check, check_request(config, request));
  }
  auto found = run_export(config, request, stop);
  // The comparison may have crashed Python, or used up its memory.
  if (!found && found.error().kind == ErrorKind::failed && request.check.contains("memory")) {
    request.obstacle = "its check failed: " + found.error().message;
    found = run_export(config, request, stop);
  }
  if (!found || found->at("route") == "compiler") return found;
  const auto reason = found->at("reason").get<std::string>();
  // Hooks cannot split a model, so there is nothing to fall back on.
  if (const std::string key = job::model_parallel_key(config.cluster); !key.empty()) {
    return fail(ErrorKind::invalid,
                "{} splits the model's graph, but it has none: {}. Change that, or use "
                "cluster.shards",
                key, reason);
  }
  if (config.train.route != job::Route::compiler) return found;
  return fail(ErrorKind::invalid,
              "train.route is \"compiler\", but {}. Change that, or set train.route = "
              "\"hooks\", which rounds differently",
              reason);
}

Result<void> take_data_findings(job::Config& config, const nlohmann::json& found) {
  if (const auto& batches = found.at("validation_batches"); batches.is_number())
    config.train.evaluate_batches = batches.get<int>();
  const auto& size = found.at("dataset_size");
  if (!size.is_number()) return {};
  const auto before = std::exchange(config.data.dataset_size, size.get<std::int64_t>());
  if (!before || before == config.data.dataset_size) return {};
  return fail(ErrorKind::invalid,
              "data.dataset has {} training samples, but data.dataset_size is {}. A "
              "run's order depends on it: restore the data set, or start another run",
              *config.data.dataset_size, *before);
}

Result<void> take_route(job::Config& config, const nlohmann::json& found) {
  TESON_TRY(const auto model, weights::read_exported_model(job::model_dir(config)));
  config.train.route = model.route;
  if (model.route == job::Route::hooks) {
    console::tell("route:  hooks, because {}\n", console::printable(model.reason));
    return {};
  }
  if (model.recomputes && !config.train.recompute) config.train.recompute = job::Recompute::full;
  const double flops = (model.forward_flops + model.backward_flops) /
                       (found.at("batch_size").get<double>() * config.batch.sequence_length);
  if (flops > 0 && !config.train.flops_per_token) config.train.flops_per_token = flops;
  console::tell("route:  compiler, because torch.export captures the whole forward pass\n");
  if (const auto checked = found.value("checked", ""); !checked.empty())
    console::tell("check:  {}\n", checked);
  return {};
}

}  // namespace

Result<std::unique_ptr<data::PythonHelper>> model_helper(const job::Config& config,
                                                         const std::stop_token& stop) {
  TESON_TRY(const auto interpreter, hosts::model_python(config));
  return std::make_unique<data::PythonHelper>(interpreter.string(), stop);
}

Result<nlohmann::json> ask_model_python(data::PythonHelper& helper, const job::Config& config,
                                        nlohmann::json request,
                                        const std::function<Result<void>()>& on_miss) {
  TESON_TRY(const nlohmann::json settings, parse_json(job::python_settings(config)));
  request["settings"].update(settings);
  return helper.call(request, "",
                     [&](std::string_view) { return on_miss ? on_miss() : Result<void>(); });
}

Result<void> prepare_python_model(Draft& draft) {
  job::Config& config = draft.config;
  if (const int length = config.batch.sequence_length; length > 1 && !job::has_corpus(config))
    console::tell("data:   a sample counts as {} tokens; see batch.sequence_length\n", length);
  const data::PreparedCorpus* corpus = draft.corpus ? &draft.corpus->corpus : nullptr;
  ExportRequest request{.folder = job::model_dir(config),
                        .resumes = draft.is_resumed,
                        .corpus = corpus,
                        .helper = std::move(draft.exporter)};
  if (corpus != nullptr) request.packed = data::sampler_options(config, *corpus).layout.positions;
  if (corpus != nullptr && config.train.evaluate_batches > 0) {
    TESON_TRY(const auto validation, data::validation_set(config, *corpus));
    TESON_TRY(const auto last, validation.read(validation.batches() - 1));
    request.last_rows = last.rows;
  }
  TESON_TRY(const nlohmann::json found, export_model(config, std::move(request), draft.stop));
  TESON_TRY_VOID(take_data_findings(config, found));
  TESON_TRY_VOID(take_route(config, found));
  if (!config.data.dataset_size) return {};
  TESON_TRY(const auto length, job::length_of_epochs(config, *config.data.dataset_size));
  config.train.steps = length.steps;
  console::tell(length.report);
  return {};
}

Result<void> describe_python_model(const job::Config& config, const std::filesystem::path& folder,
                                   const std::stop_token& stop) {
  ExportRequest request{
      .folder = folder, .describes = true, .packed = config.data.document_masking.value_or(false)};
  return export_model(config, std::move(request), stop).map([](const nlohmann::json&) {});
}

}  // namespace teson::controller

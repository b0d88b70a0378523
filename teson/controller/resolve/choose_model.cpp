#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/hub.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/programs.h"
#include "teson/job/model_kind.h"
#include "teson/job/train_version.h"
#include "teson/weights/base_model.h"
#include "teson/weights/base_weights.h"
#include "teson/weights/hugging_face.h"
#include "teson/weights/provide_base.h"
#include "teson/weights/tensor_files.h"
#include "teson/weights/transformers_model.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

bool has_weights(const fs::path& model) {
  return file_exists(model / weights::tensors_file) || file_exists(model / weights::index_file);
}

// Weights alone, as from a state dict. The job says what the model is.
bool is_bare(const fs::path& model) {
  return has_weights(model) && !file_exists(model / "config.json");
}

// Which key of the job needs a Python model; null if none does.
const char* key_that_needs_python(const job::Config& config) {
  if (config.lora.rank > 0) return "lora.rank";
  if (config.train.route) return "train.route";
  if (config.cluster.expert_parallel) return "cluster.expert_parallel";
  if (config.train.router_bias_rate > 0) return "train.router_bias_rate";
  if (!config.model.loss.empty()) return "model.loss";
  if (!job::parse_rope_scaling(config.model.rope_scaling.value_or("none")))
    return "model.rope_scaling";
  if (job::has_corpus(config)) return nullptr;
  return config.data.dataset.empty() ? "data.function" : "data.dataset";
}

// Empty if the built-in model can run this job on the Hugging Face model in `folder`.
std::string why_not_built_in(const job::Config& config, const fs::path& folder) {
  if (const char* key = key_that_needs_python(config)) return fmt::format("{} is set", key);
  const auto shape = read_file(folder / "config.json").and_then(weights::parse_config_json);
  return shape ? "" : "the built-in model does not fit (" + shape.error().message + ")";
}

// Runs from before there was a choice do not record it.
Result<void> keep_version(const char* key, std::optional<int>& given, std::optional<int> recorded) {
  const int version = recorded.value_or(1);
  if (std::exchange(given, version).value_or(version) == version) return {};
  return fail(ErrorKind::invalid,
              "{}: the run began with {}, and keeps it; leave the "
              "key out, or name another folder (--run-dir)",
              key, version);
}

// A job may give its base model a longer context, other RoPE settings and more tokens.
job::ModelSection amended(job::ModelSection base, const job::ModelSection& given) {
  if (given.context) base.context = given.context;
  if (given.rope_theta) base.rope_theta = given.rope_theta;
  if (given.rope_scaling) base.rope_scaling = given.rope_scaling;
  base.vocabulary = std::max(base.vocabulary, given.vocabulary);
  return base;
}

Result<void> follow_record(Draft& draft) {
  job::Config& config = draft.config;
  const std::optional<job::Config>& before = draft.before;
  // The folder may hold another job, as when `teson prepare` fills a data.prepared of its own.
  if (!before || before->train.init_from != config.train.init_from ||
      (before->data.corpus != config.data.corpus && !begins_stage(draft)) ||
      (before->data.tokenizer != config.data.tokenizer && !config.data.prepared.empty() &&
       before->data.prepared != fs::absolute(config.data.prepared))) {
    if (!config.train.version) config.train.version = job::newest_train_version;
    return {};
  }
  draft.record = &*before;
  TESON_TRY_VOID(keep_version("data.version", config.data.version, before->data.version));
  return keep_version("train.version", config.train.version, before->train.version);
}

// transformers reads no checkpoints.
Result<void> check_run_as_base(const job::Config& config, const job::Config& writer) {
  if (!uses_transformers(writer) && !uses_transformers(config) &&
      key_that_needs_python(config) == nullptr)
    return {};
  return fail(ErrorKind::invalid,
              "train.init_from: '{}' is a run, but this job's model is built by "
              "transformers. Export it first (teson export {} FOLDER{}), and name "
              "that folder",
              config.train.init_from, hosts::shell_word(config.train.init_from),
              writer.lora.rank > 0 ? " --merge" : "");
}

// Decides between the built-in model and transformers, unless the job or the run has.
Result<void> choose_builder(Draft& draft) {
  job::Config& config = draft.config;
  if (config.train.init_from.empty() || (!job::is_built_in(config) && !uses_transformers(config)))
    return {};
  if (!draft.record) {
    TESON_TRY_VOID(open_base_model(draft));
    if (const auto* writer = draft.base_model->writer()) return check_run_as_base(config, *writer);
    if (is_bare(draft.pretrained.model)) {
      if (!uses_transformers(config) && key_that_needs_python(config) == nullptr) return {};
      return fail(ErrorKind::invalid,
                  "train.init_from: '{}' has only weights, from which transformers cannot build a "
                  "model; name a folder with its config.json, or your own model.module",
                  config.train.init_from);
    }
    if (!uses_transformers(config)) {
      const std::string reason = why_not_built_in(config, draft.pretrained.model);
      if (reason.empty()) return {};
      console::tell("model:  built by transformers, since {}\n", reason);
    }
  } else if (!uses_transformers(*draft.record) && !uses_transformers(config) &&
             key_that_needs_python(config) == nullptr) {
    return {};
  }
  config.model.module = job::transformers_module;
  if (!config.train.route && draft.record) config.train.route = draft.record->train.route;
  if (!config.train.route) config.train.route = job::Route::automatic;
  return job::validate_config(config, "the job with transformers' model");
}

}  // namespace

Result<void> choose_model(Draft& draft) {
  job::Config& config = draft.config;
  const job::Config before = draft.before.value_or(job::Config{});
  base_reference(config).settle(before.train.init_from, before.train.init_revision);
  tokenizer_reference(config).settle(before.data.tokenizer, before.data.tokenizer_revision);
  // The run's record must be readable again, although paths have grown.
  TESON_TRY_VOID(job::validate_config(config, "the configuration with absolute paths"));
  TESON_TRY_VOID(follow_record(draft));
  return choose_builder(draft);
}

Result<void> open_base_model(Draft& draft) {
  job::Config& config = draft.config;
  if (draft.base_model) return {};
  TESON_TRY(draft.pretrained.model,
            config.train.init_revision.empty()
                ? weights::provide_base_model(config, draft.stop)
                : base_reference(config).locate(config.model.python, draft.stop));
  if (!config.train.init_revision.empty() && !file_exists(draft.pretrained.model / "config.json")) {
    return fail(ErrorKind::invalid,
                "train.init_from: '{}' has no config.json; name a whole model in the "
                "format of transformers, not an adapter or a GGUF file",
                config.train.init_from);
  }
  TESON_TRY(draft.base_model, weights::ModelSource::open_without_weights(draft.pretrained.model));
  return {};
}

Result<void> find_base_weights(Draft& draft) {
  job::Config& config = draft.config;
  const bool stays = weights::builds_on_base_model(config);
  if (config.train.init_from.empty() || (!stays && draft.record && has_checkpoint(config)))
    return {};
  if (!config.train.init_revision.empty()) {
    TESON_TRY_VOID(open_base_model(draft));
    console::tell("model:  {} at revision {}\n", config.train.init_from,
                  config.train.init_revision);
    // What transformers would refuse is not worth its download.
    if (uses_transformers(config) && !draft.record && !has_weights(draft.pretrained.model))
      TESON_TRY_VOID(weights::check_causal_lm(config, draft.pretrained.model, draft.stop));
    TESON_TRY_VOID(
        base_reference(config).locate(config.model.python, draft.stop, /*weights=*/true));
  } else {
    TESON_TRY(draft.pretrained.model, weights::provide_base_model(config, draft.stop));
  }
  if (stays && draft.record) return weights::BaseRecord(config).check(draft.pretrained.model);
  // Only the weights tell whether a head is really tied.
  if (draft.record) return {};
  const bool is_for_workers = !stays && !job::is_built_in(config);
  // A host that only submits the job may not see it.
  if (is_for_workers && hosts::submits_to(draft.hosts) && !file_exists(draft.pretrained.model))
    return {};
  TESON_TRY(draft.base_model, weights::ModelSource::open_base(draft.pretrained.model));
  // A run's steps leave no NaN, and each worker verifies the part that it reads.
  if (is_for_workers || draft.base_model->writer() != nullptr) return {};
  return weights::check_finite(*draft.base_model, draft.stop).map_error([](const Error& error) {
    return error.in("train.init_from");
  });
}

Result<void> take_base_shape(Draft& draft) {
  job::Config& config = draft.config;
  if (draft.record && uses_transformers(config) && !config.model.vocabulary)
    config.model.vocabulary = draft.record->model.vocabulary;
  if (config.train.init_from.empty() || !job::is_built_in(config)) return {};
  if (draft.record) {
    const fs::path record = job::RunPaths{job::run_dir(config)}.config();
    return job::take_numbers(config, draft.record->model, fmt::format("'{}'", record.string()));
  }
  TESON_TRY_VOID(open_base_model(draft));
  if (is_bare(draft.pretrained.model)) return {};
  if (const auto& shape = draft.base_model->shape())
    return job::take_numbers(config, amended(job::model_section(*shape), config.model),
                             fmt::format("'{}'", config.train.init_from));
  return fail(ErrorKind::invalid,
              "train.init_from: '{}' holds a module of your own; name it as "
              "model.module here, too",
              config.train.init_from);
}

Result<void> keep_base_model(const Draft& draft) {
  const job::Config& config = draft.config;
  const fs::path& model = draft.pretrained.model;
  // The built-in model needs the record only to be exported as the class that it came from.
  const bool is_new_built_in = job::is_built_in(config) && !model.empty() && has_weights(model) &&
                               !is_bare(model) && !draft.before;
  if (weights::builds_on_base_model(config) || is_new_built_in)
    TESON_TRY_VOID(weights::BaseRecord(config).write(model, draft.stop));
  if (config.train.init_revision.empty() || model.empty()) return {};
  const fs::path link = job::base_model_dir(config);
  std::error_code code;
  fs::remove_all(link, code);
  if (!code) fs::create_directory_symlink(model, link, code);
  if (code) return fail_errno("link", link, code.value());
  return {};
}

}  // namespace teson::controller

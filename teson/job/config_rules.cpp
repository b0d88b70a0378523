#include <algorithm>
#include <cmath>
#include <iterator>
#include <set>
#include <tuple>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"
#include "teson/base/file_exists.h"
#include "teson/base/processor.h"
#include "teson/base/url.h"
#include "teson/job/config_keys.h"
#include "teson/job/corpus_parts.h"
#include "teson/job/downloads.h"
#include "teson/job/duration.h"
#include "teson/job/model_kind.h"
#include "teson/job/parallel_rules.h"
#include "teson/job/parameter_groups.h"
#include "teson/job/presets.h"
#include "teson/job/python_batches.h"
#include "teson/job/recompute.h"
#include "teson/job/script_rules.h"
#include "teson/job/skipped_batches.h"
#include "teson/net/address.h"

namespace teson::job {
namespace {

constexpr double tokens_max = 4e18;  // of a whole run, so that counts fit 64 bits
constexpr int vocabulary_min = 257;

using Problems = std::vector<ConfigProblem>;

void check_names(const Config& config, Problems& out) {
  const std::string& name = config.run.name;
  if (name == "." || name == ".." || contains(name, '/')) {
    out.push_back({{"run.name"}, fmt::format("expected a name without '/', found \"{}\"", name)});
  }
}

void check_corpus(const Config& config, Problems& out) {
  const auto parts = corpus_parts(config.data);
  if (!parts) return out.push_back({{"data.corpus"}, parts.error().message});
  std::set<std::string> seen;
  for (const auto& [entry, weight] : *parts) {
    if (!seen.insert(entry).second) {
      out.push_back({{"data.corpus"},
                     fmt::format("\"{}\" occurs twice; each sample would count double", entry)});
      return;
    }
    if (entry.rfind("builtin:", 0) != 0) continue;
    if (entry != "builtin:tiny") {
      out.push_back(
          {{"data.corpus"},
           fmt::format("expected builtin:tiny, the only text inside the program, found \"{}\"",
                       entry)});
      return;
    }
    if (config.data.corpus.size() > 1) {
      out.push_back({{"data.corpus"}, "expected builtin:tiny alone or files, found both"});
      return;
    }
  }
}

// The keys that a message names, the optional ones that are set first.
std::vector<std::string> keys_of(const Config& config, const std::string& message) {
  std::vector<std::string> given, others;
  for (const ConfigKey& key : config_keys()) {
    if (!contains(message, key.name)) continue;
    const bool is_given = key.optional && !std::holds_alternative<std::monostate>(key.read(config));
    (is_given ? given : others).push_back(key.name);
  }
  append(given, others);
  return given;
}

// Returns whether the job supports the feature that `key` asks for.
bool check_feature(const Config& config, const std::string& key, Feature feature, Problems& out) {
  const auto supported = require(config, feature);
  if (supported) return true;
  out.push_back({keys_of(config, supported.error().message), supported.error().message});
  out.back().keys.insert(out.back().keys.begin(), key);
  return false;
}

void check_features(const Config& config, Problems& out) {
  using enum Feature;
  const ClusterSection& cluster = config.cluster;
  const std::string split = model_parallel_key(cluster);
  for (const auto& [key, is_set, feature] :
       {std::tuple("cluster.share", cluster.shards > 1 && cluster.share != Share::update,
                   sharded_gradients),
        std::tuple(split.c_str(), !split.empty(), model_parallelism),
        std::tuple("train.recompute", recomputed_blocks(config.train.recompute) > 0,
                   full_recompute),
        std::tuple("data.document_masking", config.data.document_masking == true, conversations),
        std::tuple("lora.rank", config.lora.rank > 0, lora),
        std::tuple("train.generate_tokens", config.train.generate_tokens > 0, generation)}) {
    if (is_set) check_feature(config, key, feature, out);
  }
}

void check_first_state(const Config& config, Problems& out) {
  if (config.train.init_optimizer && config.train.init_from.empty())
    out.push_back({{"train.init_optimizer"}, "needs train.init_from, a run or a checkpoint"});
  const bool from_transformers = config.model.module == transformers_module;
  if (config.train.init_optimizer && (from_transformers || config.lora.rank > 0))
    out.push_back({{"train.init_optimizer"},
                   "is not supported with LoRA or a model that transformers builds; leave it out, "
                   "or give the earlier run more steps"});
  if (from_transformers && config.train.init_from.empty())
    out.push_back({{"model.module"}, "needs train.init_from, a Hugging Face folder or Hub name"});
}

void check_lora(const Config& config, Problems& out) {
  const LoraSection& lora = config.lora;
  if (lora.rank > 0) return;
  for (const auto& [key, is_set] :
       {std::pair("lora.alpha", lora.alpha.has_value()),
        std::pair("lora.dropout", lora.dropout > 0),
        std::pair("lora.target_modules", !lora.target_modules.empty()),
        std::pair("lora.modules_to_save", !lora.modules_to_save.empty())}) {
    if (is_set) out.push_back({{key}, "needs lora.rank above 0; set that, or leave this key out"});
  }
}

void check_revisions(const Config& config, Problems& out) {
  const auto check = [&](const char* key, const std::string& revision, const char* name_key,
                         const std::string& name) {
    if (!revision.empty() && (name.empty() || name.starts_with('/') || name.starts_with('.')))
      out.push_back(
          {{key},
           fmt::format("needs a name on the Hugging Face Hub as {}; leave it out", name_key)});
  };
  check("train.init_revision", config.train.init_revision, "train.init_from",
        config.train.init_from);
  check("data.tokenizer_revision", config.data.tokenizer_revision, "data.tokenizer",
        config.data.tokenizer);
}

void check_data(const Config& config, Problems& out) {
  const DataSection& data = config.data;
  if (config.train.epochs && !data.function.empty())
    out.push_back(
        {{"train.epochs"},
         "needs a corpus or data.dataset, since data.function has no end; give train.steps"});
  if (const auto skipped = SkippedBatches::parse(data.skip_batches); !skipped)
    out.push_back({{"data.skip_batches"}, skipped.error().message});
}

void check_python_batches(const Config& config, Problems& out) {
  const DataSection& data = config.data;
  if (!data.dataset.empty() && !data.function.empty())
    out.push_back({{"data.dataset", "data.function"}, "excludes data.function; leave one out"});
  if (!data.validation_function.empty() && data.function.empty())
    out.push_back({{"data.validation_function"}, "needs data.function"});
  if (!data.dataset.empty() && !data.validation.empty())
    out.push_back({{"data.validation", "data.dataset"},
                   "is for a corpus; name data.validation_dataset instead"});
  for (const auto& [key, is_set] :
       {std::pair("data.collate", !data.collate.empty()),
        std::pair("data.dataset_size", data.dataset_size.has_value()),
        std::pair("data.validation_dataset", !data.validation_dataset.empty())}) {
    if (is_set && data.dataset.empty()) out.push_back({{key}, "needs data.dataset"});
  }
}

// What is named in Python, and what only Llama has.
void check_module(const Config& config, Problems& out) {
  const std::string& module = config.model.module;
  for (const auto& [key, name] :
       {std::pair("model.loss", &config.model.loss),
        std::pair("data.function", &config.data.function),
        std::pair("data.validation_function", &config.data.validation_function),
        std::pair("data.dataset", &config.data.dataset),
        std::pair("data.validation_dataset", &config.data.validation_dataset),
        std::pair("data.collate", &config.data.collate)}) {
    if (name->empty()) continue;
    if (check_feature(config, key, Feature::python_functions, out) && !contains(*name, ':'))
      out.push_back({{key}, fmt::format("expected FILE.py:NAME, found \"{}\"", *name)});
  }
  if (is_built_in(config)) return;
  for (const ConfigKey& key : config_keys()) {
    const bool is_given = key.optional && !std::holds_alternative<std::monostate>(key.read(config));
    const bool amends_base = module == transformers_module &&
                             (key.name.starts_with("model.rope_") || key.name == "model.context" ||
                              key.name == "model.vocabulary");
    if (is_given && key.table() == "model" && !amends_base)
      out.push_back({{key.name}, "is a number of Llama, not of model.module: leave it out"});
  }
}

void check_device(const Config& config, Problems& out) {
  if (config.train.device != DeviceKind::cuda) return;
  if (config.train.engine == EngineKind::debug)
    out.push_back({{"train.device", "train.engine"},
                   "expected cpu with train.engine = \"debug\", which looks at each number"});
}

void check_model(const Config& config, Problems& out) {
  if (config.data.vocabulary != 0 && config.data.vocabulary < vocabulary_min) {
    out.push_back(
        {{"data.vocabulary"},
         fmt::format("expected at least {} (256 bytes and the end-of-text token) or 0 for "
                     "the preset's, found {}",
                     vocabulary_min, config.data.vocabulary)});
    return;
  }
  if (const Result<ModelShape> shape = model_shape(config); !shape) {
    out.push_back({keys_of(config, shape.error().message), shape.error().message});
    out.back().keys.emplace_back("model.preset");
  }
}

void check_sizes(const Config& config, Problems& out) {
  const double step_tokens = static_cast<double>(config.batch.lanes) * config.batch.microbatches *
                             config.batch.sequences * config.batch.sequence_length;
  if (step_tokens * static_cast<double>(config.train.steps) > tokens_max) {
    out.push_back(
        {{"train.steps", "batch.lanes", "batch.microbatches", "batch.sequences",
          "batch.sequence_length"},
         fmt::format("the run would train on {:.3g} tokens, more than the {:.3g} that can be "
                     "counted; lower train.steps or [batch]",
                     step_tokens * static_cast<double>(config.train.steps), tokens_max)});
  }
  if (has_corpus(config) && config.data.validation_fraction == 0 &&
      config.data.validation.empty() && config.train.evaluate_batches > 0) {
    out.push_back({{"data.validation_fraction", "train.evaluate_batches"},
                   "is 0, so there is nothing to evaluate on; raise it, or set "
                   "train.evaluate_batches = 0"});
  }
}

void check_interval(const Config& config, Problems& out) {
  const std::string& interval = config.checkpoint.interval;
  if (interval == "auto" || interval == "off" || parse_duration(interval) > Duration()) return;
  out.push_back({{"checkpoint.interval"},
                 fmt::format("expected \"auto\", \"off\" or a time such as \"90s\", \"10m\" or "
                             "\"2h\", found {}",
                             toml_value(interval))});
}

// The URL is not repeated, since it may hold a secret.
void check_url(const char* key, const std::string& url, Problems& out) {
  if (!is_url(url)) {
    if (url.starts_with("s3:") || url.starts_with("gs:") || url.starts_with("az:"))
      out.push_back(
          {{key}, "a URL needs two slashes; in Python, give it as a str and not as a Path"});
    return;
  }
  const std::size_t begin = url.find("://") + 3;
  const std::string bucket = url.substr(begin, url.find('/', begin) - begin);
  if (!url.starts_with("s3://") && !url.starts_with("gs://") && !url.starts_with("az://")) {
    out.push_back(
        {{key}, "expected a local path, or a URL that begins with s3://, gs:// or az://"});
  } else if (bucket.empty() || bucket.find_first_of("@:") != std::string::npos ||
             contains(url, '?')) {
    out.push_back({{key},
                   "expected SCHEME://BUCKET/PATH; give credentials and the endpoint in the "
                   "environment (docs/guides/object_storage.md)"});
  }
}

void check_places(const Config& config, Problems& out) {
  for (const auto& [key, place] :
       {std::pair("run.dir", &config.run.dir), std::pair("data.prepared", &config.data.prepared),
        std::pair("data.tokenizer", &config.data.tokenizer)}) {
    if (is_url(*place))
      out.push_back({{key},
                     "expected a local path, found a URL; checkpoint.dir may be one, and then "
                     "holds the run's records too"});
  }
  check_url("checkpoint.dir", config.checkpoint.dir, out);
  check_url("train.init_from", config.train.init_from, out);
  for (const std::string& source : config.data.corpus)
    check_url("data.corpus", source, out);
  for (const std::string& source : config.data.validation)
    check_url("data.validation", source, out);
}

void check_keep_best(const Config& config, Problems& out) {
  if (config.checkpoint.keep_best == 0 || has_validation(config)) return;
  out.push_back(
      {{"checkpoint.keep_best"},
       is_script(config)
           ? "a script validates and saves its own models; with a Trainer, set "
             "load_best_model_at_end"
           : "needs a validation loss: validation data, and train.evaluate_batches above 0"});
}

void check_groups(const Config& config, Problems& out) {
  bool muon = config.optimizer.method == Method::muon;
  for (const std::string& text : config.optimizer.groups) {
    const auto group = parse_group(text);
    if (!group) out.push_back({{"optimizer.groups"}, group.error().message});
    muon |= group && group->method == Method::muon;
  }
  for (const auto& [key, degree] :
       {std::pair("cluster.tensor_parallel", config.cluster.tensor_parallel),
        std::pair("cluster.context_parallel", config.cluster.context_parallel)}) {
    if (!muon || degree == 1) continue;
    out.push_back(
        {{key, "optimizer.method", "optimizer.groups"},
         fmt::format("expected 1 with muon, which needs whole matrices, found {}", degree)});
  }
}

void check_cluster(const Config& config, Problems& out) {
  const ClusterSection& cluster = config.cluster;
  const int lanes = config.batch.lanes;
  std::vector<int> fitting;
  for (int shards = 1; lanes % shards == 0; shards *= 2)
    fitting.push_back(shards);
  if (!contains(fitting, cluster.shards)) {
    out.push_back({{"cluster.shards", "batch.lanes"},
                   fmt::format("expected a power of two that divides batch.lanes = {}, found {}; "
                               "{} fit",
                               lanes, cluster.shards, fmt::join(fitting, ", "))});
  } else if (lanes < cluster.replicas * cluster.shards) {
    const bool grouped = cluster.shards > 1;
    out.push_back(
        {{"batch.lanes", "cluster.replicas", "cluster.shards"},
         fmt::format("expected at least one lane a {}, found {} lanes for cluster.replicas = {}{}",
                     grouped ? "worker" : "replica", lanes, cluster.replicas,
                     grouped ? fmt::format(" and cluster.shards = {}", cluster.shards) : "")});
  }
  if (cluster.min_replicas > cluster.replicas) {
    out.push_back({{"cluster.min_replicas", "cluster.replicas"},
                   fmt::format("expected at most cluster.replicas = {}, found {}", cluster.replicas,
                               cluster.min_replicas)});
  }
  if (cluster.bucket_mb && !cluster.buckets.empty()) {
    out.push_back({{"cluster.bucket_mb", "cluster.buckets"},
                   "cluster.bucket_mb and cluster.buckets both define the buckets; set only one"});
  }
  if (!cluster.lighthouse.empty()) {
    if (const auto address = net::Address::parse(cluster.lighthouse); !address) {
      out.push_back({{"cluster.lighthouse"}, address.error().message});
    }
  }
}

}  // namespace

std::string ConfigProblem::text() const {
  if (message.starts_with(keys.front())) return message;
  return fmt::format("{}: {}", keys.front(), message);
}

std::vector<ConfigProblem> check_rules(const Config& config) {
  Problems problems;
  check_names(config, problems);
  check_places(config, problems);
  check_keep_best(config, problems);
  if (is_script(config)) {
    std::ranges::move(check_script_keys(config), std::back_inserter(problems));
    check_interval(config, problems);
    if (config.script.torchrun) return problems;
    check_cluster(config, problems);
    if (problems.empty()) problems = check_experts(config);
    return problems.empty() ? check_model_parallelism(config) : problems;
  }
  if (config.script.torchrun) problems.push_back({{"script.torchrun"}, "needs script.command"});
  if (config.script.lanes != 1)
    problems.push_back({{"script.lanes"}, "is for `teson launch`; use batch.lanes"});
  check_corpus(config, problems);
  check_first_state(config, problems);
  check_lora(config, problems);
  check_revisions(config, problems);
  check_data(config, problems);
  check_python_batches(config, problems);
  check_module(config, problems);
  check_device(config, problems);
  check_model(config, problems);
  check_sizes(config, problems);
  check_interval(config, problems);
  check_groups(config, problems);
  check_cluster(config, problems);
  check_features(config, problems);
  if (problems.empty()) problems = check_experts(config);
  if (problems.empty()) return check_model_parallelism(config);
  return problems;
}

Result<RunLength> length_of_epochs(const Config& config, std::int64_t samples_per_epoch) {
  if (!config.train.epochs) return RunLength{config.train.steps, ""};
  const double epochs = *config.train.epochs;
  const double samples = std::max(1.0, std::round(epochs * static_cast<double>(samples_per_epoch)));
  Config counted = config;
  counted.train.steps =
      static_cast<std::int64_t>(std::ceil(samples / static_cast<double>(samples_per_step(config))));
  counted.train.epochs.reset();
  const std::string length =
      fmt::format("train.epochs = {} is {} steps", epochs, counted.train.steps);
  if (const auto problems = check_rules(counted); !problems.empty())
    return fail(ErrorKind::invalid, fmt::format("{}; {}", length, problems.front().text()));
  return RunLength{counted.train.steps, fmt::format("length: {}\n", length)};
}

void resolve(Config& config) {
  if (config.data.vocabulary != 0) return;
  if (const auto shape = preset_shape(config.model.preset)) {
    config.data.vocabulary = static_cast<int>(shape->vocabulary);
  }
}

Result<ModelShape> model_shape(const Config& config, std::optional<std::uint64_t> vocabulary) {
  TESON_TRY(ModelShape shape, preset_shape(config.model.preset));
  const ModelSection& model = config.model;
  if (vocabulary) {
    shape.vocabulary = static_cast<std::int64_t>(*vocabulary);
  } else if (config.data.vocabulary != 0) {
    shape.vocabulary = config.data.vocabulary;
  }
  if (model.vocabulary && vocabulary && *model.vocabulary < shape.vocabulary) {
    return fail(ErrorKind::invalid,
                fmt::format("model.vocabulary is {}; expected at least {}, as many as the "
                            "tokenizer has",
                            *model.vocabulary, shape.vocabulary));
  }
  shape.vocabulary = model.vocabulary.value_or(shape.vocabulary);
  shape.layers = model.layers.value_or(shape.layers);
  shape.dimension = model.hidden.value_or(shape.dimension);
  shape.heads = model.heads.value_or(shape.heads);
  shape.kv_heads = model.kv_heads.value_or(shape.kv_heads);
  shape.feed_forward = model.feed_forward.value_or(shape.feed_forward);
  shape.own_head_size = model.head_size.value_or(shape.own_head_size);
  if (shape.own_head_size * shape.heads == shape.dimension) shape.own_head_size = 0;
  shape.context_length = std::max<std::int64_t>(model.context.value_or(shape.context_length),
                                                config.batch.sequence_length);
  // transformers builds a base model with its other kinds of scaling.
  if (model.rope_scaling &&
      (config.train.init_from.empty() || !model.rope_scaling->starts_with("rope_type="))) {
    TESON_TRY(shape.rope_scaling, parse_rope_scaling(*model.rope_scaling));
  }
  shape.rope_theta = model.rope_theta.value_or(shape.rope_theta);
  shape.norm_epsilon = model.norm_epsilon.value_or(shape.norm_epsilon);
  shape.tied_head = model.tied_head.value_or(shape.tied_head);
  shape.attention_bias = model.attention_bias.value_or(shape.attention_bias);
  shape.query_key_norm = model.query_key_norm.value_or(shape.query_key_norm);
  shape.sliding_window = model.sliding_window.value_or(shape.sliding_window);
  shape.padding_token = model.padding_token.value_or(shape.padding_token);
  TESON_TRY_VOID(validate(shape));
  return shape;
}

ModelSection model_section(const ModelShape& shape) {
  ModelSection model;
  model.layers = shape.layers;
  model.hidden = shape.dimension;
  model.heads = shape.heads;
  model.kv_heads = shape.kv_heads;
  model.head_size = shape.head_size();
  model.feed_forward = shape.feed_forward;
  model.context = shape.context_length;
  model.vocabulary = shape.vocabulary;
  model.norm_epsilon = shape.norm_epsilon;
  model.rope_theta = shape.rope_theta;
  model.rope_scaling = to_text(shape.rope_scaling);
  model.tied_head = shape.tied_head;
  model.attention_bias = shape.attention_bias;
  model.query_key_norm = shape.query_key_norm;
  if (shape.sliding_window > 0) model.sliding_window = shape.sliding_window;
  if (shape.padding_token >= 0) model.padding_token = shape.padding_token;
  return model;
}

Result<void> take_numbers(Config& config, const ModelSection& model, std::string_view where) {
  Config source;
  source.model = model;
  Config taken = config;
  for (const ConfigKey& key : config_keys()) {
    if (key.table() != "model" || !key.optional) continue;
    const ConfigValue given = key.read(config);
    const ConfigValue value = key.read(source);
    if (!std::holds_alternative<std::monostate>(given) && given != value) {
      const bool is_unset = std::holds_alternative<std::monostate>(value);
      return fail(ErrorKind::invalid,
                  fmt::format("{} is {} here and {} in {}: leave it out", key.name,
                              toml_value(given), is_unset ? "not set" : toml_value(value), where));
    }
    key.write(taken, value);
  }
  config = taken;
  return {};
}

Compute choose_compute(Compute wanted, bool on_gpu) {
  if (wanted != Compute::automatic) return wanted;
  return on_gpu || has_bf16_tiles() ? Compute::bf16 : Compute::fp32;
}

std::filesystem::path run_dir(const Config& config) {
  if (!config.run.dir.empty()) return config.run.dir;
  return std::filesystem::path("runs") / config.run.name;
}

std::filesystem::path checkpoint_dir(const Config& config) {
  if (!config.checkpoint.dir.empty()) return config.checkpoint.dir;
  return run_dir(config) / "checkpoints";
}

std::filesystem::path prepared_dir(const Config& config) {
  if (!config.data.prepared.empty()) return config.data.prepared;
  return run_dir(config) / "data";
}

std::filesystem::path base_model_dir(const Config& config) {
  if (!config.train.init_revision.empty()) return run_dir(config) / "base_model";
  const std::filesystem::path provided = provided_base_model(config);
  return file_exists(provided) ? provided.string() : config.train.init_from;
}

std::filesystem::path model_dir(const Config& config) {
  return run_dir(config) / "model";
}

}  // namespace teson::job

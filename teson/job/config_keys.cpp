#include "teson/job/config_keys.h"

#include <algorithm>
#include <limits>
#include <type_traits>

#include "teson/base/enum_name.h"
#include "teson/job/presets.h"

namespace teson::job {
namespace {

constexpr std::int64_t steps_max = 1'000'000'000'000;

template <typename T>
struct IsOptional : std::false_type {
  using Inner = T;
};
template <typename T>
struct IsOptional<std::optional<T>> : std::true_type {
  using Inner = T;
};

template <typename E>
std::vector<std::string> names_of() {
  std::vector<std::string> names;
  for (int i = 0; enum_name(static_cast<E>(i)) != "unknown"; ++i)
    names.emplace_back(to_string(static_cast<E>(i)));
  return names;
}

template <typename T>
constexpr ValueKind kind_of() {
  if constexpr (IsOptional<T>::value) {
    return kind_of<typename IsOptional<T>::Inner>();
  } else if constexpr (std::is_same_v<T, bool>) {
    return ValueKind::boolean;
  } else if constexpr (std::is_integral_v<T>) {
    return ValueKind::whole;
  } else if constexpr (std::is_floating_point_v<T>) {
    return ValueKind::real;
  } else if constexpr (std::is_same_v<T, std::vector<std::string>>) {
    return ValueKind::list;
  } else {
    return ValueKind::text;
  }
}

template <typename T>
ConfigValue to_value(const T& field) {
  if constexpr (IsOptional<T>::value) {
    return field ? to_value(*field) : ConfigValue{};
  } else if constexpr (std::is_integral_v<T> && !std::is_same_v<T, bool>) {
    return static_cast<std::int64_t>(field);
  } else if constexpr (std::is_enum_v<T>) {
    return std::string(to_string(field));
  } else {
    return field;
  }
}

template <typename T>
void from_value(T& field, const ConfigValue& value) {
  if constexpr (IsOptional<T>::value) {
    field.reset();
    if (std::holds_alternative<std::monostate>(value)) return;
    from_value(field.emplace(), value);
  } else if constexpr (std::is_integral_v<T> && !std::is_same_v<T, bool>) {
    field = static_cast<T>(std::get<std::int64_t>(value));
  } else if constexpr (std::is_enum_v<T>) {
    const std::vector<std::string> names = names_of<T>();
    field = static_cast<T>(std::find(names.begin(), names.end(), std::get<std::string>(value)) -
                           names.begin());
  } else {
    field = std::get<T>(value);
  }
}

/// A key over the field that `get` returns from a Config, const or not.
template <typename Get>
ConfigKey key(std::string name, KeyScope scope, ValueLimits limits, Get get,
              std::string explanation, std::string default_note = {}) {
  using Field = std::remove_cvref_t<decltype(get(std::declval<Config&>()))>;
  using Inner = typename IsOptional<Field>::Inner;
  ConfigKey made;
  made.name = std::move(name);
  made.kind = kind_of<Field>();
  made.optional = IsOptional<Field>::value;
  made.limits = limits;
  if constexpr (std::is_enum_v<Inner>) made.choices = names_of<Inner>();
  made.scope = scope;
  made.explanation = std::move(explanation);
  made.default_note = std::move(default_note);
  made.read = [get](const Config& config) { return to_value(get(config)); };
  made.write = [get](Config& config, const ConfigValue& value) { from_value(get(config), value); };
  return made;
}

ValueLimits whole(std::int64_t low, std::int64_t high) {
  ValueLimits limits;
  limits.whole_low = low;
  limits.whole_high = high;
  return limits;
}
ValueLimits length(std::int64_t low, std::int64_t high) {
  return whole(low, high);
}
ValueLimits real(double low, double high) {
  return {low, high, false, false, 0, 0};
}
ValueLimits above(double low, double high) {
  return {low, high, true, false, 0, 0};
}
ValueLimits below(double low, double high) {
  return {low, high, false, true, 0, 0};
}
ValueLimits open(double low, double high) {
  return {low, high, true, true, 0, 0};
}
const ValueLimits any{};

// NOLINTNEXTLINE(bugprone-macro-parentheses): a member has none
#define FIELD(path) [](auto& config) -> auto& { return config.path; }

std::vector<ConfigKey> run_and_module_keys() {
  using enum KeyScope;
  return {
      key("run.name", free, length(1, 64), FIELD(run.name),
          "Name of the run and, by default, of its directory."),
      key("run.dir", free, length(0, 1024), FIELD(run.dir),
          "Run directory for metrics, logs and checkpoints.", "runs/NAME"),
      key("model.module", identity, length(0, 1024), FIELD(model.module),
          "Your own model: FILE.py:NAME or PACKAGE.MODULE:NAME, where NAME() returns an nn.Module, "
          "or a C++ program. Excludes the architecture keys, from model.hidden on: "
          "docs/own_model.md.",
          "the preset's Llama"),
      key("model.loss", identity, length(0, 1024), FIELD(model.loss),
          "Loss function of a Python model.module: FILE.py:NAME, called as NAME(outputs, targets).",
          "the module returns it"),
      key("model.python", free, length(1, 1024), FIELD(model.python),
          "Python interpreter for scripts, model.module and data preparation."),
      key("model.averaged", identity, length(0, 256), FIELD(model.averaged),
          "Name patterns of buffers that model.module may update in forward. Updates are averaged "
          "over a step's microbatches."),
      key("model.column_parallel", identity, length(0, 256), FIELD(model.column_parallel),
          "Name patterns of the linear layers that cluster.tensor_parallel splits by output "
          "features, and of embeddings, such as \"*.up_proj\".",
          "the model's own plan"),
      key("model.row_parallel", identity, length(0, 256), FIELD(model.row_parallel),
          "The same for layers that are split by input features, such as \"*.down_proj\".",
          "the model's own plan"),
  };
}

std::vector<ConfigKey> architecture_keys() {
  using enum KeyScope;
  ConfigKey preset = key("model.preset", identity, length(1, 64), FIELD(model.preset),
                         "Named model size; the keys below override it.");
  for (const Preset& known : presets())
    preset.choices.emplace_back(known.name);
  const std::string note = "the preset's";
  return {
      preset,
      key("model.hidden", identity, whole(1, 1 << 20), FIELD(model.hidden), "Hidden size.", note),
      key("model.layers", identity, whole(1, 4096), FIELD(model.layers),
          "Number of transformer blocks.", note),
      key("model.heads", identity, whole(1, 1 << 16), FIELD(model.heads),
          "Attention heads; must divide model.hidden unless model.head_size is set.", note),
      key("model.kv_heads", identity, whole(1, 1 << 16), FIELD(model.kv_heads),
          "Key/value heads (GQA); must divide model.heads.", note),
      key("model.head_size", identity, whole(2, 1 << 20), FIELD(model.head_size), "Head dimension.",
          "model.hidden / model.heads"),
      key("model.feed_forward", identity, whole(1, 1 << 20), FIELD(model.feed_forward),
          "Intermediate size of the SwiGLU MLP.", note),
      key("model.vocabulary", identity, whole(1, 1 << 24), FIELD(model.vocabulary),
          "Vocabulary size, at least the tokenizer's. The embedding of train.init_from grows to "
          "it.",
          "the tokenizer's"),
      key("model.context", identity, whole(1, 1 << 24), FIELD(model.context),
          "Context length in tokens; raised to batch.sequence_length if smaller.", note),
      key("model.rope_theta", identity, above(1, 1e12), FIELD(model.rope_theta),
          "RoPE base frequency.", note),
      key("model.rope_scaling", identity, length(1, 256), FIELD(model.rope_scaling),
          "Llama 3.1 RoPE scaling: \"none\", or \"factor=8 low_freq_factor=1 high_freq_factor=4 "
          "original_context=8192\". With train.init_from, also transformers' rope_parameters, such "
          "as \"rope_type=yarn factor=4\".",
          note),
      key("model.norm_epsilon", identity, open(0, 1), FIELD(model.norm_epsilon), "RMSNorm epsilon.",
          note),
      key("model.tied_head", identity, any, FIELD(model.tied_head),
          "Tie the input and output embeddings.", note),
      key("model.attention_bias", identity, any, FIELD(model.attention_bias),
          "QKV bias, as in Qwen 2.", "false"),
      key("model.query_key_norm", identity, any, FIELD(model.query_key_norm),
          "QK norm, as in Qwen 3.", "false"),
      key("model.sliding_window", identity, whole(1, 1 << 24), FIELD(model.sliding_window),
          "Sliding-window attention, as in Mistral: window size, including the current token.",
          "no window"),
      key("model.padding_token", identity, whole(0, (1 << 24) - 1), FIELD(model.padding_token),
          "The embedding's padding_idx: looking up this token gives its row no gradient.", "none"),
  };
}

std::vector<ConfigKey> data_keys() {
  using enum KeyScope;
  return {
      key("data.function", identity, length(0, 1024), FIELD(data.function),
          "Batch function of a Python model.module: FILE.py:NAME, where NAME(step, lane, "
          "microbatch) returns a batch (docs/python.md). The corpus keys are then ignored.",
          "the corpus"),
      key("data.corpus", identity, length(1, 4096), FIELD(data.corpus),
          "Training data: files, directories or globs, relative to the working directory "
          "(docs/data.md). \"books weight=2\" sets a sampling weight. The sample text builtin:tiny "
          "cannot be mixed with files."),
      key("data.validation", identity, length(0, 4096), FIELD(data.validation),
          "Validation data, like data.corpus but without weights. A dataset directory supplies its "
          "validation or test split.",
          "data.validation_fraction of the corpus"),
      key("data.text_field", identity, length(1, 256), FIELD(data.text_field),
          "Field that holds the text or messages, or a pair: \"PROMPT -> ANSWER\". Other records "
          "are detected automatically."),
      key("data.ignore_fields", identity, length(0, 256), FIELD(data.ignore_fields),
          "Record and message fields to drop, such as \"reasoning_content\"."),
      key("data.keep_duplicates", identity, any, FIELD(data.keep_duplicates),
          "Disable exact deduplication of documents."),
      key("data.document_masking", identity, any, FIELD(data.document_masking),
          "Reset attention and positions at document boundaries. Not with C++ modules; for Python "
          "models see docs/python.md.",
          "for conversations, not for text"),
      key("data.packing", identity, any, FIELD(data.packing),
          "Pack several conversations into a sequence. false gives each a sequence of its own.",
          "true, unless the model cannot keep them apart"),
      key("data.tokenizer", free, length(0, 1024), FIELD(data.tokenizer),
          "Tokenizer: a tokenizer.json, its directory, or a Hugging Face Hub name.",
          "train.init_from's, else trained on the corpus"),
      key("data.tokenizer_revision", free, length(0, 256), FIELD(data.tokenizer_revision),
          "Branch, tag or commit of data.tokenizer; Hub names only. The run pins the commit.",
          "main"),
      key("data.chat_template", identity, length(0, 1024), FIELD(data.chat_template),
          "Jinja chat template file, or \"builtin\": docs/fine_tuning.md.",
          "the tokenizer's, or else the built-in one"),
      key("data.assistant_only_loss", identity, any, FIELD(data.assistant_only_loss),
          "Compute the loss only on the assistant's answers. false: on all tokens of a "
          "conversation, as TRL's SFTTrainer does by default."),
      key("data.parse_special_tokens", identity, any, FIELD(data.parse_special_tokens),
          "Parse special tokens in the data instead of treating them as text; <|endoftext|> then "
          "separates documents."),
      key("data.vocabulary", identity, whole(0, 1 << 20), FIELD(data.vocabulary),
          "Maximum vocabulary when training a BPE tokenizer: at least 257, or 0 for the preset's.",
          "the preset's"),
      key("data.validation_fraction", identity, real(0, 0.5), FIELD(data.validation_fraction),
          "Fraction of documents, or of data.dataset, held out for validation. With a corpus, 0 "
          "requires "
          "data.validation or train.evaluate_batches = 0."),
      key("data.prepared", free, length(0, 1024), FIELD(data.prepared),
          "Directory for tokenized data. Runs can share it only if corpus and [data] match.",
          "RUN FOLDER/data"),
      key("data.skip_batches", identity, length(0, 4096), FIELD(data.skip_batches),
          "Global batches to leave out, in ascending order: [\"1200-1400\", \"2001\"]. Batch N is "
          "what step N gets when nothing is skipped."),
      key("data.version", free, whole(1, 3), FIELD(data.version),
          "Preprocessing version, pinned per run: docs/formats/tokens.md. Version 1 excludes "
          "data.validation, ignore_fields, keep_duplicates, document_masking, chat_template and "
          "parse_special_tokens.",
          "that of the run or of data.prepared, or else 3"),
  };
}

std::vector<ConfigKey> dataset_keys() {
  using enum KeyScope;
  return {
      key("data.dataset", identity, length(0, 1024), FIELD(data.dataset),
          "Training data of a Python model: FILE.py:NAME, where NAME is a map-style "
          "Dataset or returns one. Tesón shuffles it and resumes in the right place.",
          "the corpus"),
      key("data.collate", identity, length(0, 1024), FIELD(data.collate),
          "Collate function of data.dataset: FILE.py:NAME, called with a list of samples.",
          "torch's default_collate"),
      key("data.dataset_size", identity, whole(1, steps_max), FIELD(data.dataset_size),
          "Training samples of data.dataset. The run records it, to notice a changed data set.",
          "counted"),
      key("data.validation_dataset", identity, length(0, 1024), FIELD(data.validation_dataset),
          "Validation data, like data.dataset.", "data.validation_fraction of data.dataset"),
      key("data.validation_function", free, length(0, 1024), FIELD(data.validation_function),
          "Validation batches beside data.function: FILE.py:NAME, where NAME(index) returns one.",
          "no validation loss"),
  };
}

std::vector<ConfigKey> lora_keys() {
  using enum KeyScope;
  return {
      key("lora.rank", identity, whole(0, 1 << 16), FIELD(lora.rank),
          "Rank of the adapters; 0 trains all weights."),
      key("lora.alpha", identity, above(0, 1e6), FIELD(lora.alpha),
          "An adapter's output is scaled by alpha / rank.", "twice lora.rank"),
      key("lora.dropout", identity, below(0, 1), FIELD(lora.dropout),
          "Dropout on the adapters' inputs."),
      key("lora.target_modules", identity, length(0, 256), FIELD(lora.target_modules),
          "Modules that get an adapter, named as in peft: [\"q_proj\", \"v_proj\"].",
          "all linear layers but the head"),
      key("lora.modules_to_save", identity, length(0, 256), FIELD(lora.modules_to_save),
          "Modules that are trained in full beside the adapters, named as in peft."),
  };
}

std::vector<ConfigKey> batch_keys() {
  using enum KeyScope;
  return {
      key("batch.lanes", identity, whole(1, 1 << 16), FIELD(batch.lanes),
          "Equal slices of the global batch, distributed over the workers: virtual data-parallel "
          "ranks. At least cluster.replicas × cluster.shards."),
      key("batch.microbatches", identity, whole(1, 1 << 16), FIELD(batch.microbatches),
          "Gradient accumulation steps per lane."),
      key("batch.sequences", identity, whole(1, 1 << 16), FIELD(batch.sequences),
          "Microbatch size in sequences."),
      key("batch.sequence_length", identity, whole(1, 1 << 24), FIELD(batch.sequence_length),
          "Tokens per sequence."),
  };
}

std::vector<ConfigKey> train_keys() {
  using enum KeyScope;
  return {
      key("train.steps", plan, whole(1, steps_max), FIELD(train.steps),
          "Total optimizer steps. Raise it to extend a run."),
      key("train.epochs", free, above(0, 1e6), FIELD(train.epochs),
          "Epochs, rounded up to whole steps. Overrides train.steps; --steps overrides both. Not "
          "with data.function.",
          "train.steps counts"),
      key("train.init_from", identity, length(0, 1024), FIELD(train.init_from),
          "Base model for fine-tuning: a run, a checkpoint, a state dict, or the Hugging Face "
          "directory or Hub name of a model in docs/architectures.md. It sets the architecture, so "
          "omit those [model] keys, except context, rope_theta, rope_scaling and vocabulary.",
          "random initialization"),
      key("train.init_revision", identity, length(0, 256), FIELD(train.init_revision),
          "Branch, tag or commit of train.init_from; Hub names only. The run pins the commit.",
          "main"),
      key("train.init_optimizer", identity, any, FIELD(train.init_optimizer),
          "Also load optimizer state. train.init_from must be a run or checkpoint with the same "
          "optimizer.method."),
      key("train.seed", identity, whole(0, std::numeric_limits<std::int64_t>::max()),
          FIELD(train.seed), "Seed for initialization and data order."),
      key("train.mode", identity, any, FIELD(train.mode),
          "exact: bitwise deterministic, regardless of failures and replica count. elastic: each "
          "step averages over the live replicas."),
      key("train.threads", identity, whole(1, 1024), FIELD(train.threads),
          "CPU threads per worker; affects rounding."),
      key("train.memory_budget", free, above(0, 1e15), FIELD(train.memory_budget),
          "Memory limit per worker in bytes, such as 12e9. A run estimated to exceed it does not "
          "start. Not checked for a C++ module, or a Python module without train.route.",
          "the GPU's memory, or host memory / workers"),
      key("train.recompute", free, any, FIELD(train.recompute),
          "Activation checkpointing; results are identical. selective: recompute element-wise "
          "operators, almost free. full: recompute whole blocks, up to a third slower; not with "
          "the eager engine.",
          "\"selective\" if it fits in memory, else \"full\""),
      key("train.device", plan, any, FIELD(train.device),
          "cuda covers NVIDIA and AMD GPUs (docs/gpu.md); not with the debug engine. auto: cuda if "
          "the launching host has a GPU, but cpu for a Python model.module without train.route; "
          "pinned per run."),
      key("train.compute", identity, any, FIELD(train.compute),
          "Forward and backward dtype. bf16 is mixed precision: master weights, gradient reduction "
          "and optimizer stay fp32. auto: bf16 on GPUs or if the launching host has AMX; pinned "
          "per run."),
      key("train.engine", plan, any, FIELD(train.engine),
          "How built-in and C++ models run (docs/compiler.md). graph: captured and optimized. "
          "eager: libtorch autograd, the default for C++ modules on GPUs; rounds differently. "
          "debug: stops at the "
          "first NaN; CPU only.",
          "\"graph\", or \"eager\" if the run began with it"),
      key("train.route", plan, any, FIELD(train.route),
          "How a Python model runs. compiler: exported to a graph. hooks: eagerly, sharded by "
          "module hooks. auto: the compiler where it can serve; pinned per run. Unset differs from "
          "hooks: see \"Without a route\" in docs/own_model.md.",
          "\"auto\", but unset for a model.module in a TOML file"),
      key("train.version", free, whole(1, 3), FIELD(train.version),
          "Version of the training rules, pinned per run so that it keeps its bits: "
          "docs/compatibility.md.",
          "that of the run, or else 3"),
      key("train.evaluate_batches", free, whole(0, 1 << 20), FIELD(train.evaluate_batches),
          "Validation microbatches per checkpoint, evaluated in the background; 0 disables."),
      key("train.nan_limit", plan, whole(1, 1 << 20), FIELD(train.nan_limit),
          "Stop after this many consecutive steps skipped for NaN or infinite gradients."),
      key("train.generate_prompt", free, length(0, 4096), FIELD(train.generate_prompt),
          "Prompt for the sample generated after training."),
      key("train.generate_tokens", free, whole(0, 1 << 16), FIELD(train.generate_tokens),
          "Tokens to generate after training. A model.module must return a transformers model."),
  };
}

std::vector<ConfigKey> throughput_keys() {
  using enum KeyScope;
  return {
      key("train.router_bias_rate", identity, real(0, 1), FIELD(train.router_bias_rate),
          "Step size of auxiliary-loss-free load balancing, for routers with a bias; DeepSeek-V3 "
          "used 0.001. See docs/experts.md."),
      key("train.fused_kernels", free, any, FIELD(train.fused_kernels),
          "Use fused kernels on GPUs (docs/gpu.md); affects rounding, and is pinned per run.",
          "that of the run, or else true if they pass their check"),
      key("train.flops_per_token", free, above(0, 1e18), FIELD(train.flops_per_token),
          "FLOPs of the forward and backward pass per token, for TFLOP/s and MFU.",
          "counted for built-in and compiled models"),
      key("train.peak_tflops", free, above(0, 1e6), FIELD(train.peak_tflops),
          "Peak TFLOP/s of one worker's device, for MFU and automatic buckets.",
          "known for common GPUs"),
  };
}

std::vector<ConfigKey> optimizer_keys() {
  using enum KeyScope;
  return {
      key("optimizer.method", identity, any, FIELD(optimizer.method),
          "AdamW, SGD with momentum, or Muon (matrices only, AdamW for the rest). With Muon, "
          "assign embedding and head to AdamW in optimizer.groups."),
      key("optimizer.learning_rate", identity, above(0, 1000), FIELD(optimizer.learning_rate),
          "Peak learning rate."),
      key("optimizer.beta1", identity, below(0, 1), FIELD(optimizer.beta1),
          "AdamW beta1; momentum for SGD and Muon."),
      key("optimizer.beta2", identity, below(0, 1), FIELD(optimizer.beta2), "AdamW beta2."),
      key("optimizer.epsilon", identity, above(0, 1), FIELD(optimizer.epsilon), "AdamW epsilon."),
      key("optimizer.weight_decay", identity, real(0, 100), FIELD(optimizer.weight_decay),
          "Weight decay; norms and biases are exempt."),
      key("optimizer.groups", identity, length(0, 256), FIELD(optimizer.groups),
          "Parameter groups by name pattern: \"*embed* method=adamw learning_rate=1e-4 "
          "weight_decay=0\". The first match wins; learning_rate=0 freezes."),
      key("optimizer.clip_norm", identity, real(0, 1e9), FIELD(optimizer.clip_norm),
          "Gradient clipping by global norm; 0 disables."),
      key("optimizer.schedule", identity, any, FIELD(optimizer.schedule),
          "Learning rate schedule: cosine, wsd (warmup, stable, linear decay), or transformers' "
          "linear (to 0) and constant. Those two start a warmup at rate 0, and use neither "
          "decay_steps nor min_ratio."),
      key("optimizer.warmup_steps", identity, whole(0, steps_max), FIELD(optimizer.warmup_steps),
          "Linear warmup steps."),
      key("optimizer.decay_steps", identity, whole(0, steps_max), FIELD(optimizer.decay_steps),
          "Decay length. cosine: starts after warmup; 0 decays until the last step. wsd: ends at "
          "the last step; 0 disables decay."),
      key("optimizer.cooldown_steps", identity, whole(0, steps_max),
          FIELD(optimizer.cooldown_steps),
          "Over this many last steps, the schedule's rate is scaled linearly towards 0."),
      key("optimizer.min_ratio", identity, real(0, 1), FIELD(optimizer.min_ratio),
          "Final learning rate of cosine and wsd, as a fraction of the peak."),
  };
}

std::vector<ConfigKey> cluster_keys() {
  using enum KeyScope;
  return {
      key("cluster.replicas", free, whole(1, 4096), FIELD(cluster.replicas),
          "Data-parallel replicas, which fail and recover independently."),
      key("cluster.shards", plan, whole(1, 4096), FIELD(cluster.shards),
          "Sharding degree of a replica: a power of two that divides batch.lanes."),
      key("cluster.tensor_parallel", identity, whole(1, 64), FIELD(cluster.tensor_parallel),
          "Tensor-parallel degree: workers on one host that split each layer. It divides the "
          "key/value heads. See docs/parallelism.md."),
      key("cluster.context_parallel", identity, whole(1, 64), FIELD(cluster.context_parallel),
          "Context-parallel degree: workers that split each sequence. A power of two that divides "
          "the key/value heads of a tensor-parallel rank."),
      key("cluster.pipeline_parallel", plan, whole(1, 64), FIELD(cluster.pipeline_parallel),
          "Pipeline stages, through which a lane's batch.microbatches flow in a 1F1B schedule."),
      key("cluster.expert_parallel", plan, whole(1, 4096), FIELD(cluster.expert_parallel),
          "Expert-parallel degree: shards among which tokens are sent to their experts. It divides "
          "cluster.shards and the experts of a layer. See docs/experts.md.",
          "experts are sharded like other weights"),
      key("cluster.share", plan, any, FIELD(cluster.share),
          "What is sharded within a replica. update: optimizer state (ZeRO-1). gradients: "
          "gradients too (ZeRO-2). weights: parameters too (ZeRO-3, FSDP). The "
          "eager and debug engines support only update."),
      key("cluster.buckets", plan, length(0, 256), FIELD(cluster.buckets),
          "Name patterns of modules to all-gather and reduce-scatter as one bucket, such as "
          "\"*.mlp\".",
          "by cluster.bucket_mb"),
      key("cluster.bucket_mb", plan, real(0, 1e9), FIELD(cluster.bucket_mb),
          "Bucket size in MiB of fp32 parameters: smaller blocks are merged up to it, and larger "
          "ones are split between their submodules.",
          "automatic"),
      key("cluster.prefetch_mb", plan, real(0, 1e9), FIELD(cluster.prefetch_mb),
          "MiB of fp32 parameters whose all-gathers, and whose reduce-scatters, may be in flight "
          "when another starts. 0: collectives do not overlap compute.",
          "automatic"),
      key("cluster.link_gbps", free, real(0.001, 1e6), FIELD(cluster.link_gbps),
          "A worker's bandwidth to other hosts in Gbit/s, for automatic buckets and teson plan.",
          "measured for CPUs, nominal for GPUs"),
      key("cluster.min_replicas", free, whole(1, 4096), FIELD(cluster.min_replicas),
          "Training pauses below this many live replicas. At most cluster.replicas."),
      key("cluster.lighthouse", free, length(0, 256), FIELD(cluster.lighthouse),
          "Address of a standalone lighthouse, tcp:HOST:PORT or unix:PATH: docs/lighthouse.md.",
          "the run starts its own"),
      key("cluster.heartbeat_ms", free, whole(10, 60'000), FIELD(cluster.heartbeat_ms),
          "Heartbeat interval, from which failure timeouts derive: docs/fault_tolerance.md."),
      key("cluster.restarts_max", free, whole(0, 1'000'000), FIELD(cluster.restarts_max),
          "Worker restarts allowed within cluster.restart_window_s, across all replicas, before "
          "the run stops."),
      key("cluster.restart_window_s", free, whole(1, 86'400), FIELD(cluster.restart_window_s),
          "Window of the restart budget, in seconds."),
      key("cluster.fault_tolerance", free, any, FIELD(cluster.fault_tolerance),
          "false disables quorum, voting and fencing: any failure ends the run."),
      key("cluster.grace_seconds", free, above(0, 3600), FIELD(cluster.grace_seconds),
          "Grace period after SIGTERM to finish the step and checkpoint. The default grows with "
          "their measured time; any other value is a fixed limit."),
      key("cluster.audit_cost", plan, real(0, 1), FIELD(cluster.audit_cost),
          "Fraction of step time spent on audits, which recompute sampled lanes on all replicas to "
          "detect silent data corruption; 0 disables them."),
  };
}

std::vector<ConfigKey> checkpoint_keys() {
  using enum KeyScope;
  return {
      key("checkpoint.every", plan, whole(0, steps_max), FIELD(checkpoint.every),
          "Steps between checkpoints, and so between validation losses; 0: none by steps."),
      key("checkpoint.interval", free, length(1, 32), FIELD(checkpoint.interval),
          "Time between checkpoints, such as \"10m\", or \"off\". auto: by their stall and the "
          "failure rate, at most every 30 s.",
          "\"auto\", or \"off\" if checkpoint.every is given"),
      key("checkpoint.keep", free, whole(1, 1000), FIELD(checkpoint.keep),
          "Latest checkpoints to keep, or fewer if disk space is short. The last audited one stays "
          "too, as do those before the latest loss spike and before skipped steps, and two hourly "
          "ones of the automatic timer."),
      key("checkpoint.keep_best", free, whole(0, 1000), FIELD(checkpoint.keep_best),
          "Also keep so many checkpoints with the lowest validation loss, and validate every one. "
          "RUN/best then names the lowest."),
      key("checkpoint.dir", free, length(0, 1024), FIELD(checkpoint.dir),
          "Checkpoint directory, or an s3://, gs:// or az:// URL; runs cannot share one.",
          "RUN FOLDER/checkpoints"),
  };
}

std::vector<ConfigKey> script_keys() {
  using enum KeyScope;
  return {
      key("script.command", identity, length(0, 4096), FIELD(script.command),
          "Python's arguments: a script or -m MODULE, and then its own.", "no script"),
      key("script.lanes", identity, whole(1, 1 << 16), FIELD(script.lanes),
          "--lanes: a Trainer takes the global batch of this many torchrun processes."),
      key("script.torchrun", identity, any, FIELD(script.torchrun),
          "Set by `teson torchrun`, whose nodes are cluster.shards: docs/torchrun.md."),
      key("script.options", free, length(0, 64), FIELD(script.options),
          "The options of `teson torchrun` or `launch`, each as name=value.", "their defaults"),
  };
}

#undef FIELD

}  // namespace

const std::vector<ConfigKey>& config_keys() {
  static const std::vector<ConfigKey> keys = [] {
    std::vector<ConfigKey> all;
    for (auto part : {run_and_module_keys(), architecture_keys(), lora_keys(), data_keys(),
                      dataset_keys(), batch_keys(), train_keys(), throughput_keys(),
                      optimizer_keys(), cluster_keys(), checkpoint_keys(), script_keys()}) {
      for (ConfigKey& made : part)
        all.push_back(std::move(made));
    }
    for (ConfigKey& made : all) {
      made.takes_empty = made.name == "script.command";
      made.amendable = made.name == "data.skip_batches" ||
                       (made.name.ends_with("_parallel") && made.scope == KeyScope::identity) ||
                       (made.table() == "optimizer" && made.name != "optimizer.method");
    }
    return all;
  }();
  return keys;
}

const std::vector<ConfigTable>& config_tables() {
  static const std::vector<ConfigTable> tables = {
      {"run", "Run name and directory."},
      {"model", "The built-in Llama (also Mistral and Qwen), or your own PyTorch module."},
      {"lora", "Low-rank adaptation through peft: docs/fine_tuning.md."},
      {"data", "Corpus and tokenizer."},
      {"batch", "The global batch: lanes × microbatches × sequences × sequence_length tokens."},
      {"train", "Duration, initialization, device, precision and evaluation."},
      {"optimizer", "Optimizer and learning rate schedule."},
      {"cluster", "Data parallelism, sharding and fault tolerance."},
      {"checkpoint", "Checkpoint frequency and retention."},
      {"script", "What `teson launch` runs: docs/launch.md."},
  };
  return tables;
}

const ConfigKey* find_key(std::string_view name) {
  for (const ConfigKey& known : config_keys()) {
    if (known.name == name) return &known;
  }
  return nullptr;
}

std::vector<std::string> key_names() {
  std::vector<std::string> names;
  for (const ConfigKey& known : config_keys())
    names.push_back(known.name);
  return names;
}

}  // namespace teson::job

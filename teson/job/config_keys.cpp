#include "teson/job/config_keys.h"

#include <algorithm>
#include <limits>
#include <type_traits>

#include "teson/base/enum_name.h"
#include "teson/job/presets.h"
#include "teson/job/recompute.h"
#include "teson/job/train_version.h"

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
/// A key is named after its member of Config.
#define KEY(path, scope, limits, ...) key(#path, scope, limits, FIELD(path), __VA_ARGS__)

// It holds one of its choices or a number.
ConfigKey recompute_key() {
  ConfigKey made =
      KEY(train.recompute, KeyScope::free, whole(1, recomputed_blocks_max),
          "Activation checkpointing; results are identical. selective: recompute element-wise "
          "operators, almost free. full: recompute all blocks, up to a third slower. A number: the "
          "first so many blocks, of each pipeline stage. The eager engine has only selective.",
          "the least that fits in memory");
  made.kind = ValueKind::whole;
  made.read = [](const Config& config) {
    const auto recompute = config.train.recompute;
    return is_partial(recompute) ? to_value(recomputed_blocks(recompute)) : to_value(recompute);
  };
  made.write = [](Config& config, const ConfigValue& value) {
    const auto* blocks = std::get_if<std::int64_t>(&value);
    if (blocks == nullptr) return from_value(config.train.recompute, value);
    config.train.recompute = recompute_first(static_cast<int>(*blocks));
  };
  return made;
}

std::vector<ConfigKey> run_and_module_keys() {
  using enum KeyScope;
  return {
      KEY(run.name, free, length(1, 64), "Name of the run and, by default, of its directory."),
      KEY(run.dir, free, length(0, 1024), "Run directory for metrics, logs and checkpoints.",
          "runs/NAME"),
      KEY(model.module, identity, length(0, 1024),
          "Your own model: FILE.py:NAME or PACKAGE.MODULE:NAME, where NAME() returns an nn.Module, "
          "or a C++ program. Excludes the architecture keys, from model.hidden on: "
          "docs/guides/own_model.md.",
          "the preset's Llama"),
      KEY(model.loss, identity, length(0, 1024),
          "Loss function of a Python model.module: FILE.py:NAME, called as NAME(outputs, targets).",
          "the module returns it"),
      KEY(model.python, free, length(1, 1024),
          "Python interpreter for scripts, model.module and data preparation."),
      KEY(model.averaged, identity, length(0, 256),
          "Name patterns of buffers that model.module may update in forward. Updates are averaged "
          "over a step's microbatches."),
      KEY(model.column_parallel, identity, length(0, 256),
          "Name patterns of the linear layers that cluster.tensor_parallel splits by output "
          "features, and of embeddings, such as \"*.up_proj\".",
          "the model's own plan"),
      KEY(model.row_parallel, identity, length(0, 256),
          "The same for layers that are split by input features, such as \"*.down_proj\".",
          "the model's own plan"),
  };
}

std::vector<ConfigKey> architecture_keys() {
  using enum KeyScope;
  ConfigKey preset =
      KEY(model.preset, identity, length(1, 64), "Named model size; the keys below override it.");
  for (const Preset& known : presets())
    preset.choices.emplace_back(known.name);
  const std::string note = "the preset's";
  return {
      preset,
      KEY(model.hidden, identity, whole(1, 1 << 20), "Hidden size.", note),
      KEY(model.layers, identity, whole(1, 4096), "Number of transformer blocks.", note),
      KEY(model.heads, identity, whole(1, 1 << 16),
          "Attention heads; must divide model.hidden unless model.head_size is set.", note),
      KEY(model.kv_heads, identity, whole(1, 1 << 16),
          "Key/value heads (GQA); must divide model.heads.", note),
      KEY(model.head_size, identity, whole(2, 1 << 20), "Head dimension.",
          "model.hidden / model.heads"),
      KEY(model.feed_forward, identity, whole(1, 1 << 20), "Intermediate size of the SwiGLU MLP.",
          note),
      KEY(model.vocabulary, identity, whole(1, 1 << 24),
          "Vocabulary size, at least the tokenizer's. The embedding of train.init_from grows to "
          "it.",
          "the tokenizer's"),
      KEY(model.context, identity, whole(1, 1 << 24),
          "Context length in tokens; raised to batch.sequence_length if smaller.", note),
      KEY(model.rope_theta, identity, above(1, 1e12), "RoPE base frequency.", note),
      KEY(model.rope_scaling, identity, length(1, 256),
          "Llama 3.1 RoPE scaling: \"none\", or \"factor=8 low_freq_factor=1 high_freq_factor=4 "
          "original_context=8192\". With train.init_from, also transformers' rope_parameters, such "
          "as \"rope_type=yarn factor=4\".",
          note),
      KEY(model.norm_epsilon, identity, open(0, 1), "RMSNorm epsilon.", note),
      KEY(model.tied_head, identity, any, "Tie the input and output embeddings.", note),
      KEY(model.attention_bias, identity, any, "QKV bias, as in Qwen 2.", "false"),
      KEY(model.query_key_norm, identity, any, "QK norm, as in Qwen 3.", "false"),
      KEY(model.sliding_window, identity, whole(1, 1 << 24),
          "Sliding-window attention, as in Mistral: window size, including the current token.",
          "no window"),
      KEY(model.padding_token, identity, whole(0, (1 << 24) - 1),
          "The embedding's padding_idx: looking up this token gives its row no gradient.", "none"),
  };
}

std::vector<ConfigKey> data_keys() {
  using enum KeyScope;
  return {
      KEY(data.function, identity, length(0, 1024),
          "Batch function of a Python model.module: FILE.py:NAME, where NAME(step, lane, "
          "microbatch) returns a batch (docs/guides/python.md). The corpus keys are then ignored.",
          "the corpus"),
      KEY(data.corpus, identity, length(1, 4096),
          "Training data: files, directories or globs, relative to the working directory "
          "(docs/guides/data.md). \"books weight=2\" sets a sampling weight. The sample text "
          "builtin:tiny "
          "cannot be mixed with files."),
      KEY(data.validation, identity, length(0, 4096),
          "Validation data, like data.corpus but without weights. A dataset directory supplies its "
          "validation or test split.",
          "data.validation_fraction of the corpus"),
      KEY(data.text_field, identity, length(1, 256),
          "Field that holds the text or messages, or a pair: \"PROMPT -> ANSWER\". Other records "
          "are detected automatically."),
      KEY(data.ignore_fields, identity, length(0, 256),
          "Record and message fields to drop, such as \"reasoning_content\"."),
      KEY(data.keep_duplicates, identity, any,
          "false leaves out each document that equals an earlier one.",
          "that of the run, or else true"),
      KEY(data.document_masking, identity, any,
          "Reset attention and positions at document boundaries. Not with C++ modules; for Python "
          "models see docs/guides/python.md.",
          "for conversations, not for text"),
      KEY(data.packing, identity, any,
          "Pack several conversations into a sequence. false gives each a sequence of its own.",
          "true, unless the model cannot keep them apart"),
      KEY(data.tokenizer, free, length(0, 1024),
          "Tokenizer: a tokenizer.json, its directory, or a Hugging Face Hub name.",
          "train.init_from's, else trained on the corpus"),
      KEY(data.tokenizer_revision, free, length(0, 256),
          "Branch, tag or commit of data.tokenizer; Hub names only. The run pins the commit.",
          "main"),
      KEY(data.chat_template, identity, length(0, 1024),
          "Jinja chat template file, or \"builtin\": docs/guides/fine_tuning.md.",
          "the tokenizer's, or else the built-in one"),
      KEY(data.assistant_only_loss, identity, any,
          "Compute the loss only on the assistant's answers. false: on all tokens of a "
          "conversation, as TRL's SFTTrainer does by default."),
      KEY(data.parse_special_tokens, identity, any,
          "Parse special tokens in the data instead of treating them as text; <|endoftext|> then "
          "separates documents."),
      KEY(data.vocabulary, identity, whole(0, 1 << 20),
          "Maximum vocabulary when training a BPE tokenizer: at least 257, or 0 for the preset's.",
          "the preset's"),
      KEY(data.validation_fraction, identity, real(0, 0.5),
          "Fraction of documents, or of data.dataset, held out for validation. With a corpus, 0 "
          "requires "
          "data.validation or train.evaluate_batches = 0."),
      KEY(data.prepared, free, length(0, 1024),
          "Directory for tokenized data. Runs can share it only if corpus and [data] match.",
          "RUN FOLDER/data"),
      KEY(data.skip_batches, identity, length(0, 4096),
          "Global batches to leave out, in ascending order: [\"1200-1400\", \"2001\"]. Batch N is "
          "what step N gets when nothing is skipped."),
      KEY(data.drawn, free, length(0, 4096),
          "Recorded by the run; do not set it. What the earlier stages of data have read."),
      KEY(data.version, free, whole(1, 3),
          "Recorded by the run; do not set it. See docs/formats/tokens.md.",
          "that of the run or of data.prepared, or else 3"),
  };
}

std::vector<ConfigKey> dataset_keys() {
  using enum KeyScope;
  return {
      KEY(data.dataset, identity, length(0, 1024),
          "Training data of a Python model: FILE.py:NAME, where NAME is a map-style "
          "Dataset or returns one. Tesón shuffles it and resumes in the right place.",
          "the corpus"),
      KEY(data.collate, identity, length(0, 1024),
          "Collate function of data.dataset: FILE.py:NAME, called with a list of samples.",
          "torch's default_collate"),
      KEY(data.dataset_size, identity, whole(1, steps_max),
          "Training samples of data.dataset. The run records it, to notice a changed data set.",
          "counted"),
      KEY(data.validation_dataset, identity, length(0, 1024), "Validation data, like data.dataset.",
          "data.validation_fraction of data.dataset"),
      KEY(data.validation_function, free, length(0, 1024),
          "Validation batches beside data.function: FILE.py:NAME, where NAME(index) returns one.",
          "no validation loss"),
  };
}

std::vector<ConfigKey> lora_keys() {
  using enum KeyScope;
  return {
      KEY(lora.rank, identity, whole(0, 1 << 16), "Rank of the adapters; 0 trains all weights."),
      KEY(lora.alpha, identity, above(0, 1e6), "An adapter's output is scaled by alpha / rank.",
          "twice lora.rank"),
      KEY(lora.dropout, identity, below(0, 1), "Dropout on the adapters' inputs."),
      KEY(lora.target_modules, identity, length(0, 256),
          "Modules that get an adapter, named as in peft: [\"q_proj\", \"v_proj\"].",
          "all linear layers but the head"),
      KEY(lora.modules_to_save, identity, length(0, 256),
          "Modules that are trained in full beside the adapters, named as in peft."),
  };
}

std::vector<ConfigKey> batch_keys() {
  using enum KeyScope;
  return {
      KEY(batch.lanes, identity, whole(1, 1 << 16),
          "Equal slices of the global batch, distributed over the workers: virtual data-parallel "
          "ranks. At least cluster.replicas × cluster.shards."),
      KEY(batch.microbatches, identity, whole(1, 1 << 16), "Gradient accumulation steps per lane."),
      KEY(batch.sequences, identity, whole(1, 1 << 16), "Microbatch size in sequences."),
      KEY(batch.sequence_length, identity, whole(1, 1 << 24), "Tokens per sequence."),
      KEY(batch.fit_conversations, free, any,
          "Raise batch.sequence_length until the longest conversation fits; pinned per run.",
          "true unless batch.sequence_length is set"),
  };
}

std::vector<ConfigKey> train_keys() {
  using enum KeyScope;
  return {
      KEY(train.steps, plan, whole(1, steps_max),
          "Total optimizer steps. Raise it to extend a run."),
      KEY(train.epochs, free, above(0, 1e6),
          "Epochs, rounded up to whole steps. Overrides train.steps; --steps overrides both. Not "
          "with data.function.",
          "train.steps counts"),
      KEY(train.init_from, identity, length(0, 1024),
          "Base model for fine-tuning: a run, a checkpoint, a state dict, or the Hugging Face "
          "directory or Hub name of a model in docs/reference/architectures.md. It sets the "
          "architecture, so "
          "omit those [model] keys, except context, rope_theta, rope_scaling and vocabulary.",
          "random initialization"),
      KEY(train.init_revision, identity, length(0, 256),
          "Branch, tag or commit of train.init_from; Hub names only. The run pins the commit.",
          "main"),
      KEY(train.init_optimizer, identity, any,
          "Also load optimizer state. train.init_from must be a run or checkpoint with the same "
          "optimizer.method."),
      KEY(train.seed, identity, whole(0, std::numeric_limits<std::int64_t>::max()),
          "Seed for initialization and data order. A new run of `teson launch` draws one, and "
          "records it."),
      KEY(train.mode, identity, any,
          "exact: bitwise deterministic, regardless of failures and replica count. elastic: each "
          "step averages over the live replicas."),
      KEY(train.threads, identity, whole(1, 1024), "CPU threads per worker; affects rounding."),
      KEY(train.memory_budget, free, above(0, 1e15),
          "Memory limit per worker in bytes, such as 12e9. A run estimated to exceed it does not "
          "start. Not checked for a C++ module.",
          "the GPU's memory, or host memory / workers"),
      recompute_key(),
      KEY(train.device, plan, any,
          "cuda covers NVIDIA and AMD GPUs (docs/guides/gpu.md); not with the debug engine. auto: "
          "cuda if "
          "the launching host has a GPU; "
          "pinned per run."),
      KEY(train.compute, identity, any,
          "Forward and backward dtype. bf16 is mixed precision: master weights, gradient reduction "
          "and optimizer stay fp32. auto: bf16 on GPUs or if the launching host has AMX; pinned "
          "per run."),
      KEY(train.engine, plan, any,
          "How built-in and C++ models run (docs/internals/compiler.md). graph: captured and "
          "optimized. "
          "eager: libtorch autograd, the default for C++ modules on GPUs; rounds differently. "
          "debug: stops at the "
          "first NaN; CPU only.",
          "\"graph\", or \"eager\" if the run began with it"),
      KEY(train.route, plan, any,
          "How a Python model runs. compiler: exported to a graph. hooks: eagerly, sharded by "
          "module hooks. auto: the compiler where it can serve; pinned per run.",
          "\"auto\""),
      KEY(train.plain_build, free, any,
          "Recorded by a run that began without a train.route; do not set it.", "false"),
      KEY(train.version, free, whole(1, newest_train_version),
          "Recorded by the run; do not set it.", "that of the run, or else 5"),
      KEY(train.evaluate_batches, free, whole(0, 1 << 20),
          "Validation microbatches per checkpoint, evaluated in the background; 0 disables."),
      KEY(train.nan_limit, plan, whole(1, 1 << 20),
          "Stop after this many consecutive steps skipped for NaN or infinite gradients."),
      KEY(train.generate_prompt, free, length(0, 4096),
          "Prompt for the sample generated after training."),
      KEY(train.generate_tokens, free, whole(0, 1 << 16),
          "Tokens to generate after training. A model.module must return a transformers model."),
  };
}

std::vector<ConfigKey> throughput_keys() {
  using enum KeyScope;
  return {
      KEY(train.router_bias_rate, identity, real(0, 1),
          "Step size of auxiliary-loss-free load balancing, for routers with a bias; DeepSeek-V3 "
          "used 0.001. See docs/guides/parallelism.md."),
      KEY(train.fused_kernels, free, any,
          "Use fused kernels on GPUs (docs/guides/gpu.md); affects rounding, and is pinned per "
          "run.",
          "that of the run, or else true if they pass their check"),
      KEY(train.flops_per_token, free, above(0, 1e18),
          "FLOPs of the forward and backward pass per token, for TFLOP/s and MFU.",
          "counted for built-in and compiled models"),
      KEY(train.peak_tflops, free, above(0, 1e6),
          "Peak TFLOP/s of one worker's device, for MFU and automatic buckets.",
          "known for common GPUs"),
  };
}

std::vector<ConfigKey> optimizer_keys() {
  using enum KeyScope;
  return {
      KEY(optimizer.method, identity, any,
          "AdamW, SGD with momentum, or Muon (matrices only, AdamW for the rest). With Muon, "
          "assign embedding and head to AdamW in optimizer.groups."),
      KEY(optimizer.learning_rate, identity, above(0, 1000), "Peak learning rate."),
      KEY(optimizer.beta1, identity, below(0, 1), "AdamW beta1; momentum for SGD and Muon."),
      KEY(optimizer.beta2, identity, below(0, 1), "AdamW beta2."),
      KEY(optimizer.epsilon, identity, above(0, 1), "AdamW epsilon."),
      KEY(optimizer.weight_decay, identity, real(0, 100),
          "Weight decay; norms and biases are exempt."),
      KEY(optimizer.groups, identity, length(0, 256),
          "Parameter groups by name pattern: \"*embed* method=adamw learning_rate=1e-4 "
          "weight_decay=0\". The first match wins; learning_rate=0 freezes."),
      KEY(optimizer.clip_norm, identity, real(0, 1e9),
          "Gradient clipping by global norm; 0 disables."),
      KEY(optimizer.schedule, identity, any,
          "Learning rate schedule: cosine, wsd (warmup, stable, linear decay), or transformers' "
          "linear (to 0) and constant. Those two start a warmup at rate 0, and use neither "
          "decay_steps nor min_ratio."),
      KEY(optimizer.warmup_steps, identity, whole(0, steps_max), "Linear warmup steps."),
      KEY(optimizer.decay_steps, identity, whole(0, steps_max),
          "Decay length. cosine: starts after warmup; 0 decays until the last step. wsd: ends at "
          "the last step; 0 disables decay."),
      KEY(optimizer.cooldown_steps, identity, whole(0, steps_max),

          "Over this many last steps, the schedule's rate is scaled linearly towards 0."),
      KEY(optimizer.min_ratio, identity, real(0, 1),
          "Final learning rate of cosine and wsd, as a fraction of the peak."),
  };
}

std::vector<ConfigKey> cluster_keys() {
  using enum KeyScope;
  return {
      KEY(cluster.replicas, free, whole(1, 4096),
          "Data-parallel replicas, which fail and recover independently."),
      KEY(cluster.shards, plan, whole(1, 4096),
          "Sharding degree of a replica: a power of two that divides batch.lanes."),
      KEY(cluster.tensor_parallel, identity, whole(1, 64),
          "Tensor-parallel degree: workers on one host that split each layer. It divides the "
          "key/value heads. See docs/guides/parallelism.md."),
      KEY(cluster.context_parallel, identity, whole(1, 64),
          "Context-parallel degree: workers that split each sequence. A power of two that divides "
          "the key/value heads of a tensor-parallel rank."),
      KEY(cluster.pipeline_parallel, plan, whole(1, 64),
          "Pipeline stages, through which a lane's batch.microbatches flow in a 1F1B schedule."),
      KEY(cluster.expert_parallel, plan, whole(1, 4096),
          "Expert-parallel degree: shards among which tokens are sent to their experts. It divides "
          "cluster.shards and the experts of a layer. See docs/guides/parallelism.md.",
          "experts are sharded like other weights"),
      KEY(cluster.share, plan, any,
          "What is sharded within a replica. update: optimizer state (ZeRO-1). gradients: "
          "gradients too (ZeRO-2). weights: parameters too (ZeRO-3, FSDP). The "
          "eager and debug engines support only update."),
      KEY(cluster.buckets, plan, length(0, 256),
          "Name patterns of modules to all-gather and reduce-scatter as one bucket, such as "
          "\"*.mlp\".",
          "by cluster.bucket_mb"),
      KEY(cluster.bucket_mb, plan, real(0, 1e9),
          "Bucket size in MiB of fp32 parameters: smaller blocks are merged up to it, and larger "
          "ones are split between their submodules.",
          "automatic"),
      KEY(cluster.prefetch_mb, plan, real(0, 1e9),
          "MiB of fp32 parameters whose all-gathers, and whose reduce-scatters, may be in flight "
          "when another starts. 0: collectives do not overlap compute.",
          "automatic"),
      KEY(cluster.link_gbps, free, real(0.001, 1e6),
          "A worker's bandwidth to other hosts in Gbit/s, for automatic buckets and teson plan.",
          "measured for CPUs, nominal for GPUs"),
      KEY(cluster.min_replicas, free, whole(1, 4096),
          "Training pauses below this many live replicas. At most cluster.replicas."),
      KEY(cluster.lighthouse, free, length(0, 256),
          "Address of a standalone lighthouse, tcp:HOST:PORT or unix:PATH: "
          "docs/reference/operations.md.",
          "the run starts its own"),
      KEY(cluster.heartbeat_ms, free, whole(10, 60'000),
          "Heartbeat interval, from which failure timeouts derive: "
          "docs/internals/fault_tolerance.md."),
      KEY(cluster.restarts_max, free, whole(0, 1'000'000),
          "Worker restarts allowed within cluster.restart_window_s, across all replicas, before "
          "the run stops."),
      KEY(cluster.restart_window_s, free, whole(1, 86'400),
          "Window of the restart budget, in seconds."),
      KEY(cluster.fault_tolerance, free, any,
          "false disables quorum, voting and fencing: any failure ends the run."),
      KEY(cluster.grace_seconds, free, above(0, 3600),
          "Grace period after SIGTERM to finish the step and checkpoint. With the default of 10, "
          "Tesón waits longer if it has measured that they need more time. Any other value is a "
          "fixed limit."),
      KEY(cluster.audit_cost, plan, real(0, 1),
          "Fraction of step time spent on audits, which recompute sampled lanes on all replicas to "
          "detect silent data corruption; 0 disables them."),
  };
}

std::vector<ConfigKey> checkpoint_keys() {
  using enum KeyScope;
  return {
      KEY(checkpoint.every, plan, whole(0, steps_max),
          "Steps between checkpoints, and so between validation losses; 0: none by steps."),
      KEY(checkpoint.interval, free, length(1, 32),
          "Time between checkpoints, such as \"10m\", or \"off\". auto: by their stall and the "
          "failure rate, at most every 30 s.",
          "\"auto\", or \"off\" if checkpoint.every is given"),
      KEY(checkpoint.keep, free, whole(1, 1000),
          "Latest checkpoints to keep, or fewer if disk space is short. The last audited one stays "
          "too, as do those before the latest loss spike and before skipped steps, and two hourly "
          "ones of the automatic timer."),
      KEY(checkpoint.keep_best, free, whole(0, 1000),
          "Also keep so many checkpoints with the lowest validation loss, and validate every one. "
          "RUN/best then names the lowest."),
      KEY(checkpoint.dir, free, length(0, 1024),
          "Checkpoint directory, or an s3://, gs:// or az:// URL; runs cannot share one.",
          "RUN FOLDER/checkpoints"),
  };
}

std::vector<ConfigKey> script_keys() {
  using enum KeyScope;
  return {
      KEY(script.command, identity, length(0, 4096),
          "Python's arguments: a script or -m MODULE, and then its own.", "no script"),
      KEY(script.lanes, identity, whole(1, 1 << 16),
          "--torchrun-ranks: a Trainer takes the global batch of this many torchrun processes."),
      KEY(script.torchrun, identity, any,
          "Set by `teson torchrun`, whose nodes are cluster.shards: docs/guides/torchrun.md."),
      KEY(script.options, free, length(0, 64),
          "The options of `teson torchrun` or `launch`, each as name=value.", "their defaults"),
  };
}

#undef KEY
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
      {"lora", "Low-rank adaptation through peft: docs/guides/fine_tuning.md."},
      {"data", "Corpus and tokenizer."},
      {"batch", "The global batch: lanes × microbatches × sequences × sequence_length tokens."},
      {"train", "Duration, initialization, device, precision and evaluation."},
      {"optimizer", "Optimizer and learning rate schedule."},
      {"cluster", "Data parallelism, sharding and fault tolerance."},
      {"checkpoint", "Checkpoint frequency and retention."},
      {"script", "What `teson launch` runs: docs/guides/launch.md."},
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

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

std::vector<ConfigKey> run_and_model_keys() {
  using enum KeyScope;
  ConfigKey preset = key("model.preset", identity, length(1, 64), FIELD(model.preset),
                         "The shape of the model, by name.");
  for (const Preset& known : presets())
    preset.choices.emplace_back(known.name);
  const std::string note = "the preset's";
  return {
      key("run.name", free, length(1, 64), FIELD(run.name),
          "Names the run in messages and, unless run.dir is set, its folder."),
      key("run.dir", free, length(0, 1024), FIELD(run.dir),
          "The run's folder: records, logs, checkpoints.", "runs/NAME"),
      key("model.module", identity, length(0, 1024), FIELD(model.module),
          "A PyTorch module of your own: FILE.py:NAME or PACKAGE.MODULE:NAME, where NAME() returns "
          "it, or a C++ program. The keys below are then without meaning: docs/own_model.md.",
          "the preset's Llama"),
      key("model.loss", identity, length(0, 1024), FIELD(model.loss),
          "The loss of model.module, named likewise: NAME(outputs, targets).",
          "the module returns it"),
      key("model.python", free, length(1, 1024), FIELD(model.python),
          "The Python that runs model.module and prepares data sets, found as in a shell."),
      key("model.averaged", identity, length(0, 256), FIELD(model.averaged),
          "Buffers that a pass of model.module may change, by patterns of their names: a step "
          "moves "
          "them by the mean over its passes. The default is those of batch norms."),
      preset,
      key("model.hidden", identity, whole(1, 1 << 20), FIELD(model.hidden),
          "Width of the residual stream.", note),
      key("model.layers", identity, whole(1, 4096), FIELD(model.layers),
          "Number of transformer blocks.", note),
      key("model.heads", identity, whole(1, 1 << 16), FIELD(model.heads),
          "Number of query heads; it must divide model.hidden.", note),
      key("model.kv_heads", identity, whole(1, 1 << 16), FIELD(model.kv_heads),
          "Number of key and value heads; it must divide model.heads.", note),
      key("model.head_size", identity, whole(2, 1 << 20), FIELD(model.head_size),
          "Width of a head.", "model.hidden / model.heads"),
      key("model.feed_forward", identity, whole(1, 1 << 20), FIELD(model.feed_forward),
          "Inner width of SwiGLU.", note),
      key("model.vocabulary", identity, whole(1, 1 << 24), FIELD(model.vocabulary),
          "Rows of the embedding, at least as many as the tokenizer has tokens.",
          "the tokenizer's"),
      key("model.context", identity, whole(1, 1 << 24), FIELD(model.context),
          "Longest text that the model is made for, in tokens, at least batch.sequence_length.",
          note),
      key("model.rope_theta", identity, above(1, 1e12), FIELD(model.rope_theta),
          "Base of the rotary frequencies.", note),
      key("model.rope_scaling", identity, length(1, 256), FIELD(model.rope_scaling),
          "How they are stretched for longer texts, as in Llama 3.1: \"none\", or \"factor=8 "
          "low_freq_factor=1 high_freq_factor=4 original_context=8192\".",
          note),
      key("model.norm_epsilon", identity, open(0, 1), FIELD(model.norm_epsilon),
          "Added to the mean square in RMSNorm.", note),
      key("model.tied_head", identity, any, FIELD(model.tied_head),
          "true: the output projection is the embedding, not a matrix of its own.", note),
      key("model.attention_bias", identity, any, FIELD(model.attention_bias),
          "true: queries, keys and values have a bias, as in Qwen 2.", "false"),
      key("model.query_key_norm", identity, any, FIELD(model.query_key_norm),
          "true: queries and keys are normed, as in Qwen 3.", "false"),
      key("model.sliding_window", identity, whole(1, 1 << 24), FIELD(model.sliding_window),
          "Sliding-window attention, as in Mistral: a token attends to at most this many tokens, "
          "itself included.",
          "no window"),
      key("model.padding_token", identity, whole(0, (1 << 24) - 1), FIELD(model.padding_token),
          "The embedding's padding_idx: looking up this token gives its row no gradient.", "none"),
  };
}

std::vector<ConfigKey> data_keys() {
  using enum KeyScope;
  return {
      key("data.function", identity, length(0, 1024), FIELD(data.function),
          "A function that makes the batches of a model.module, named like it: NAME(step, lane, "
          "microbatch) returns inputs and targets. The keys below are then without meaning.",
          "the corpus"),
      key("data.corpus", identity, length(1, 4096), FIELD(data.corpus),
          "What to train on: files, folders and patterns such as a/*.txt, relative to the working "
          "folder. Text, JSON, JSON Lines, CSV, Parquet, Arrow and token files are recognised by "
          "their content: docs/data.md. builtin:tiny is a small text inside the program. With "
          "\"books weight=2\" and so on, entries are sampled in proportion to their weights."),
      key("data.validation", identity, length(0, 4096), FIELD(data.validation),
          "The validation set, named like data.corpus but without weights. Of a data set's folder, "
          "the validation or test split is taken.",
          "data.validation_fraction of the corpus"),
      key("data.text_field", identity, length(1, 256), FIELD(data.text_field),
          "The field of a record that holds the text or the messages, or the two of a pair: "
          "\"PROMPT -> ANSWER\". Records without it are "
          "recognised by their other fields."),
      key("data.ignore_fields", identity, length(0, 256), FIELD(data.ignore_fields),
          "Fields of records and messages to leave out, such as \"reasoning_content\"."),
      key("data.keep_duplicates", identity, any, FIELD(data.keep_duplicates),
          "true: a document that occurs several times is trained on as often; false: once."),
      key("data.document_masking", identity, any, FIELD(data.document_masking),
          "Whether attention and positions stop at the boundaries between the documents of a "
          "sequence.",
          "for conversations, not for text"),
      key("data.tokenizer", free, length(0, 1024), FIELD(data.tokenizer),
          "A BPE tokenizer, such as that of GPT-2, Llama, Qwen or Mistral: a tokenizer.json, its "
          "folder, or a name on the Hugging Face Hub.",
          "that of train.init_from, or else one is learned"),
      key("data.tokenizer_revision", free, length(0, 256), FIELD(data.tokenizer_revision),
          "Branch, tag or commit of a data.tokenizer on the Hub. A run records the commit.",
          "main"),
      key("data.chat_template", identity, length(0, 1024), FIELD(data.chat_template),
          "A file with a Jinja chat template, or \"builtin\" for Tesón's own: docs/fine_tuning.md.",
          "the tokenizer's, or else the built-in one"),
      key("data.parse_special_tokens", identity, any, FIELD(data.parse_special_tokens),
          "true: names of special tokens in the data become these tokens, and <|endoftext|> "
          "separates documents. false: they are ordinary text."),
      key("data.vocabulary", identity, whole(0, 1 << 20), FIELD(data.vocabulary),
          "Number of tokens to learn: 256 bytes, the end-of-text token, and merges of the "
          "byte-level BPE. 0: the preset's. A small corpus may give fewer.",
          "the preset's"),
      key("data.validation_fraction", identity, real(0, 0.5), FIELD(data.validation_fraction),
          "Part of the documents that is kept for validation; their hash decides which."),
      key("data.prepared", free, length(0, 1024), FIELD(data.prepared),
          "Folder of the tokenizer and the token files. Runs with the same corpus and [data] "
          "settings may share it; others are refused.",
          "RUN FOLDER/data"),
      key("data.version", free, whole(1, 2), FIELD(data.version),
          "The rules that turn files into tokens. A run records it, so that it keeps its tokens "
          "and their order: docs/formats/tokens.md.",
          "that of the run or of data.prepared, or else 2"),
  };
}

std::vector<ConfigKey> batch_keys() {
  using enum KeyScope;
  return {
      key("batch.lanes", identity, whole(1, 1 << 16), FIELD(batch.lanes),
          "Equal parts of the global batch. Replicas share them out; who computes which does not "
          "change the result."),
      key("batch.microbatches", identity, whole(1, 1 << 16), FIELD(batch.microbatches),
          "Microbatches in a lane, computed one after the other."),
      key("batch.sequences", identity, whole(1, 1 << 16), FIELD(batch.sequences),
          "Sequences in a microbatch, computed at once."),
      key("batch.sequence_length", identity, whole(1, 1 << 24), FIELD(batch.sequence_length),
          "Tokens in a sequence."),
  };
}

std::vector<ConfigKey> train_keys() {
  using enum KeyScope;
  return {
      key("train.steps", plan, whole(1, steps_max), FIELD(train.steps),
          "Optimizer steps of the whole run. Raise it to train longer; `teson train --steps` does, "
          "too."),
      key("train.epochs", free, above(0, 1e6), FIELD(train.epochs),
          "Passes over the training data, rounded up to whole steps. It replaces the file's "
          "train.steps; --steps replaces both.",
          "train.steps counts"),
      key("train.init_from", identity, length(0, 1024), FIELD(train.init_from),
          "The model to start from: a run, a checkpoint, a Hugging Face folder, or a name on the "
          "Hub. The numbers of [model] are then the same as there: leave them out.",
          "drawn from train.seed"),
      key("train.init_revision", identity, length(0, 256), FIELD(train.init_revision),
          "Branch, tag or commit of a train.init_from on the Hub. A run records the commit, and "
          "resumes with it.",
          "main"),
      key("train.init_optimizer", identity, any, FIELD(train.init_optimizer),
          "Whether the optimizer, too, goes on from what it knew there. train.init_from is then a "
          "run or a checkpoint, with the same optimizer.method."),
      key("train.seed", identity, whole(0, std::numeric_limits<std::int64_t>::max()),
          FIELD(train.seed), "Seed of the first weights and of the order of samples."),
      key("train.mode", identity, any, FIELD(train.mode),
          "exact: the same bits whatever fails and however many replicas there are. elastic: each "
          "step averages over the replicas that are there."),
      key("train.threads", identity, whole(1, 1024), FIELD(train.threads),
          "Threads of each worker; another number may round differently."),
      key("train.memory_budget", free, above(0, 1e15), FIELD(train.memory_budget),
          "Bytes of memory that a worker may have, such as 12e9. train.recompute follows from it. "
          "A run that needs more is refused before it begins; `teson plan` says what it needs.",
          "its part of the machine's"),
      key("train.recompute", free, any, FIELD(train.recompute),
          "What a backward pass computes again instead of keeping it. selective: element-wise "
          "work, which costs next to nothing. full: all of each block, which takes up to a third "
          "longer. The results are the same, to the bit.",
          "\"full\" where a worker would not fit into its memory, else \"selective\""),
      key("train.device", plan, any, FIELD(train.device),
          "What computes: cpu, the processors; cuda, GPUs of NVIDIA or AMD, over which the workers "
          "of a machine are spread; auto, GPUs if the machine that starts the run has any. A run "
          "keeps what it began with: docs/gpu.md."),
      key("train.compute", identity, any, FIELD(train.compute),
          "Number type of the forward and backward pass; weights, reduction and optimizer are "
          "always fp32. auto: bf16 on GPUs, and if the processor of the machine that starts the "
          "run has AMX; else fp32. A run keeps what it began with."),
      key("train.engine", plan, any, FIELD(train.engine),
          "What runs a model in C++, the Llama too. graph: the pass is captured once, then "
          "repeated with quicker kernels. eager: libtorch's autograd, for models that cannot be "
          "captured, and always on a GPU; it rounds in another way. debug: the graph with eager's "
          "bits; it ends at the first NaN and says where: docs/compiler.md.",
          "\"graph\", or \"eager\" if the run began with it"),
      key("train.evaluate_batches", free, whole(0, 1 << 20), FIELD(train.evaluate_batches),
          "Microbatches of the validation split on which each checkpoint is tried, beside "
          "training; 0: none."),
      key("train.nan_limit", plan, whole(1, 1 << 20), FIELD(train.nan_limit),
          "The run stops after so many steps in a row without a finite gradient; each of them "
          "leaves the weights as they are."),
      key("train.generate_prompt", free, length(0, 4096), FIELD(train.generate_prompt),
          "Beginning of the text that is written after the last step."),
      key("train.generate_tokens", free, whole(0, 1 << 16), FIELD(train.generate_tokens),
          "Tokens to write after the last step; 0: none."),
  };
}

std::vector<ConfigKey> optimizer_keys() {
  using enum KeyScope;
  return {
      key("optimizer.method", identity, any, FIELD(optimizer.method),
          "adamw; sgd: stochastic gradient descent with momentum; or muon: for matrices, AdamW for "
          "the rest. Give embedding and head to AdamW, too: optimizer.groups."),
      key("optimizer.learning_rate", identity, above(0, 1000), FIELD(optimizer.learning_rate),
          "The peak of the learning rate."),
      key("optimizer.beta1", identity, below(0, 1), FIELD(optimizer.beta1),
          "Decay of AdamW's first moment; the momentum of sgd and muon."),
      key("optimizer.beta2", identity, below(0, 1), FIELD(optimizer.beta2),
          "Decay of AdamW's second moment."),
      key("optimizer.epsilon", identity, above(0, 1), FIELD(optimizer.epsilon),
          "Added to the root of the second moment."),
      key("optimizer.weight_decay", identity, real(0, 100), FIELD(optimizer.weight_decay),
          "Weight decay of matrices; norms and biases have none."),
      key("optimizer.groups", identity, length(0, 256), FIELD(optimizer.groups),
          "Parameters with numbers of their own, by patterns of their names: \"embed.* "
          "method=adamw learning_rate=1e-4 weight_decay=0\". A learning rate of 0 freezes. "
          "Of several that fit the first counts."),
      key("optimizer.clip_norm", identity, real(0, 1e9), FIELD(optimizer.clip_norm),
          "Largest norm of the whole gradient; 0: no clipping."),
      key("optimizer.schedule", identity, any, FIELD(optimizer.schedule),
          "What the learning rate does after the warm-up. cosine: it falls along half a cosine. "
          "wsd: it stays at the peak and falls linearly at the end."),
      key("optimizer.warmup_steps", identity, whole(0, steps_max), FIELD(optimizer.warmup_steps),
          "Steps in which the learning rate rises linearly to its peak."),
      key("optimizer.decay_steps", identity, whole(0, steps_max), FIELD(optimizer.decay_steps),
          "How many steps the learning rate falls. cosine: from the warm-up on; 0: until the last "
          "step. wsd: up to the last step; 0: it does not fall."),
      key("optimizer.min_ratio", identity, real(0, 1), FIELD(optimizer.min_ratio),
          "Learning rate at the end of the fall, as a part of the peak."),
  };
}

std::vector<ConfigKey> cluster_and_checkpoint_keys() {
  using enum KeyScope;
  return {
      key("cluster.replicas", free, whole(1, 4096), FIELD(cluster.replicas),
          "Number of replicas of the model, each a group of workers. Any of them may die."),
      key("cluster.shards", plan, whole(1, 4096), FIELD(cluster.shards),
          "Workers of each replica. They share the optimizer's state, and each computes other "
          "lanes. A power of two that divides batch.lanes."),
      key("cluster.share", plan, any, FIELD(cluster.share),
          "What a worker of several has but a part of. update: the optimizer's state. gradients: "
          "gradients, too. weights: weights, too. That takes less memory and more traffic, and "
          "gives the same bits: docs/fault_tolerance.md."),
      key("cluster.buckets", plan, length(0, 256), FIELD(cluster.buckets),
          "Modules whose weights or gradients are sent at once where workers share them, by "
          "patterns of their names: \"*.mlp\".",
          "parts of blocks; small blocks are joined"),
      key("cluster.min_replicas", free, whole(1, 4096), FIELD(cluster.min_replicas),
          "Fewest replicas that may commit a step; with fewer, training waits."),
      key("cluster.lighthouse", free, length(0, 256), FIELD(cluster.lighthouse),
          "Address of a running lighthouse, tcp:HOST:PORT or unix:PATH; docs/running.md says how "
          "to start one.",
          "the run starts its own"),
      key("cluster.heartbeat_ms", free, whole(10, 60'000), FIELD(cluster.heartbeat_ms),
          "Time between heartbeats, in ms. Every other time limit follows from it: "
          "docs/fault_tolerance.md has a table."),
      key("cluster.restarts_max", free, whole(0, 1'000'000), FIELD(cluster.restarts_max),
          "Restart budget: so many restarts of workers, of all replicas together, within the "
          "window; then the run stops."),
      key("cluster.restart_window_s", free, whole(1, 86'400), FIELD(cluster.restart_window_s),
          "Window of the restart budget, in seconds."),
      key("cluster.fault_tolerance", free, any, FIELD(cluster.fault_tolerance),
          "false: a failure ends the run; there is no quorum, vote or fencing."),
      key("cluster.grace_seconds", free, above(0, 3600), FIELD(cluster.grace_seconds),
          "Seconds that SIGTERM leaves for the running step and its checkpoint; then everything is "
          "killed."),
      key("checkpoint.every", plan, whole(0, steps_max), FIELD(checkpoint.every),
          "Steps between checkpoints, and so between validation losses; 0: only at the end and at "
          "SIGUSR1 or SIGUSR2."),
      key("checkpoint.keep", free, whole(1, 1000), FIELD(checkpoint.keep),
          "The newest so many checkpoints stay. One more does while steps are skipped, fewer where "
          "the disk is too small."),
      key("checkpoint.dir", free, length(0, 1024), FIELD(checkpoint.dir),
          "Folder of the checkpoints, of this run alone.", "RUN FOLDER/checkpoints"),
  };
}

#undef FIELD

}  // namespace

const std::vector<ConfigKey>& config_keys() {
  static const std::vector<ConfigKey> keys = [] {
    std::vector<ConfigKey> all;
    for (auto part : {run_and_model_keys(), data_keys(), batch_keys(), train_keys(),
                      optimizer_keys(), cluster_and_checkpoint_keys()}) {
      for (ConfigKey& made : part)
        all.push_back(std::move(made));
    }
    return all;
  }();
  return keys;
}

const std::vector<ConfigTable>& config_tables() {
  static const std::vector<ConfigTable> tables = {
      {"run", "Names and places."},
      {"model",
       "A PyTorch module of your own, or Llama 3: a preset and changes to single numbers of it."},
      {"data", "Corpus and tokenizer."},
      {"batch", "The global batch: lanes × microbatches × sequences × sequence_length tokens."},
      {"train", "How long, how, and what is reported."},
      {"optimizer", "How gradients change weights."},
      {"cluster", "Processes, and what happens when they fail."},
      {"checkpoint", "State on disk."},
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

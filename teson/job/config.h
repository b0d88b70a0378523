#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/model_shape.h"

namespace teson::job {

/// What a job is: one plain struct per table of the TOML file, with the defaults. Every key is
/// described once, in config_keys.cpp; parsing, `--set`, `--explain`, validation and
/// docs/reference/configuration.md follow from that table. A Config that came out of load_config or
/// parse_config is valid.

struct RunSection {
  std::string name = "run";
  std::string dir;  ///< empty: runs/<name>
};

/// The numbers that are set replace the preset's; their meaning is ModelShape's.
struct ModelSection {
  std::string module;  ///< a model in Python, "FILE.py:NAME"; empty: the preset's
  std::string loss;    ///< its loss, named likewise; empty: the module returns it
  std::string python = "python3";
  /// Patterns of buffers that a step moves by the mean of what its passes have changed.
  std::vector<std::string> averaged = {"*running_mean", "*running_var", "*num_batches_tracked"};
  std::string preset = "tiny";
  std::optional<std::int64_t> layers, hidden, heads, kv_heads, head_size, feed_forward, context;
  std::optional<std::int64_t> vocabulary;  ///< default: the tokenizer's
  std::optional<double> norm_epsilon, rope_theta;
  std::optional<std::string> rope_scaling;  ///< for parse_rope_scaling
  std::optional<bool> tied_head, attention_bias, query_key_norm;
  std::optional<std::int64_t> sliding_window, padding_token;
  /// Patterns of the modules that tensor parallelism splits; both empty: the model's own plan.
  std::vector<std::string> column_parallel{}, row_parallel{};
};

struct DataSection {
  std::string function;  ///< in Python, "FILE.py:NAME", makes the batches; empty: the corpus does
  /// Files, folders and patterns (data/corpus.h), relative to the working folder, perhaps with
  /// weights (corpus_parts.h); or the single entry "builtin:tiny".
  std::vector<std::string> corpus = {"builtin:tiny"};
  std::string text_field = "text";  ///< of JSON lines
  std::string tokenizer;            ///< a tokenizer.json, or its folder; empty: one is learned
  /// Tokens of the tokenizer that is learned, 256 bytes and the end-of-text token included. 0 means
  /// the preset's; load_config and parse_config fill that number in.
  int vocabulary = 0;
  double validation_fraction = 0.05;
  std::string prepared;  ///< folder of tokenizer and token shards; empty: <run folder>/data
  std::vector<std::string> validation;     ///< named like `corpus`; replaces validation_fraction
  std::string tokenizer_revision;          ///< of a tokenizer from the Hugging Face Hub
  std::string chat_template;               ///< a Jinja file; empty: the tokenizer's template
  std::vector<std::string> ignore_fields;  ///< of records and messages
  /// Settled before the corpus is prepared; a run that has none recorded began without them.
  std::optional<bool> keep_duplicates{};
  bool parse_special_tokens = false;
  std::optional<bool> document_masking;  ///< unset: for conversations, but not for text
  /// The rules that turn files into tokens. Unset: those that the run began with, else the newest.
  std::optional<int> version;
  std::vector<std::string> skip_batches;  ///< for SkippedBatches
  std::vector<std::string> drawn;         ///< a data::Stage for each run before this one
  /// Each is "FILE.py:NAME" in Python: what returns a map-style data set, its collate function, and
  /// the validation counterparts of `dataset` and `function`.
  std::string dataset, collate, validation_dataset, validation_function;
  std::optional<std::int64_t> dataset_size;  ///< training samples of `dataset`; a run records it
  /// Whether conversations share rows. Unset: yes, unless a Python model cannot keep them apart.
  std::optional<bool> packing{};
  bool assistant_only_loss = true;  ///< false: every token of a conversation is a target
};

/// Low-rank adaptation (Hu et al., 2021) of a Python model, through peft.
struct LoraSection {
  int rank = 0;                 ///< 0: all weights are trained
  std::optional<double> alpha;  ///< unset: twice the rank
  double dropout = 0;
  std::vector<std::string> target_modules;  ///< empty: all linear layers but the head
  std::vector<std::string> modules_to_save;
};

/// The global batch of a step is lanes × microbatches × sequences × sequence_length tokens.
struct BatchSection {
  int lanes = 4;
  int microbatches = 1;  ///< per lane, accumulated in order
  int sequences = 8;     ///< rows of a microbatch
  int sequence_length = 128;
  /// Whether a new run raises sequence_length to its longest conversation.
  std::optional<bool> fit_conversations{};
};

enum class Mode : std::uint8_t { exact, elastic };
enum class Compute : std::uint8_t { fp32, bf16, automatic };
enum class DeviceKind : std::uint8_t { automatic, cpu, cuda };
enum class EngineKind : std::uint8_t { eager, graph, debug };
/// What the backward pass computes again instead of keeping it: element-wise work, or all of a
/// block.
enum class Recompute : std::uint8_t { selective, full };
/// How a Python model runs: exported to our graph, or eagerly with hooks on its modules.
enum class Route : std::uint8_t { automatic, compiler, hooks };
enum class ScheduleKind : std::uint8_t { cosine, wsd, linear, constant };
enum class Method : std::uint8_t { adamw, sgd, muon };
/// What each rank of a group has but a part of: this, and what stands before it.
enum class Share : std::uint8_t { update, gradients, weights };

struct TrainSection {
  std::int64_t steps = 100;
  /// Where the first weights come from: a run, a checkpoint, or a folder of Hugging Face's. Empty:
  /// they are drawn.
  std::string init_from;
  bool init_optimizer = false;  ///< the optimizer's moments come from there, too
  std::uint64_t seed = 1;       ///< at most 2^63 - 1, the largest number TOML can write
  Mode mode = Mode::exact;
  int threads = 1;                            ///< a worker's, for kernels
  DeviceKind device = DeviceKind::automatic;  ///< cuda: AMD's GPUs, too
  /// Bytes that a worker may need; unset: all of them together what the machine has.
  std::optional<double> memory_budget;
  /// Unset: the least with which a worker fits into its memory.
  std::optional<Recompute> recompute;
  Compute compute = Compute::fp32;  ///< settled by choose_compute before workers start
  /// Unset: graph, or eager for a run that began with it.
  std::optional<EngineKind> engine;
  int evaluate_batches = 8;  ///< microbatches of the validation split; 0: never evaluate
  int nan_limit = 10;  ///< consecutive steps skipped for a non-finite gradient before the run stops
  std::string generate_prompt;
  int generate_tokens = 0;  ///< written after the last step; 0: none
  /// Passes over the training split. `steps` follows from it once the corpus is prepared.
  std::optional<double> epochs;
  /// Of a model from the Hugging Face Hub. A run records the commit that it stands for.
  std::string init_revision;
  std::optional<double> flops_per_token;  ///< forward and backward; unset: counted for the Llama
  std::optional<double> peak_tflops;      ///< of one worker's device; unset: by the GPU's name
  /// Settled before workers start. Unset: "auto".
  std::optional<Route> route;
  /// The run began before every Python model had a route. Its workers build the whole module as
  /// plain PyTorch does, since its frozen random weights are not stored, and must come out alike.
  std::optional<bool> plain_build{};
  /// Settled before workers start; a run that has none recorded began with 1 (train_version.h).
  std::optional<int> version{};
  /// On GPUs. Settled before workers start; a run that has none recorded began without them.
  std::optional<bool> fused_kernels{};
  /// By how much each step moves a router's bias towards an even load (Wang et al., 2024).
  double router_bias_rate = 0;

  bool fuses() const { return fused_kernels.value_or(true); }
};

/// Ends the message of a fused kernel that cannot be used. The controller knows that error by it.
inline constexpr std::string_view fused_kernels_advice =
    "train.fused_kernels = false trains with libtorch's kernels, which round differently";

/// AdamW (Loshchilov and Hutter, 2019), gradient descent with momentum or, for matrices, Muon
/// (Jordan et al., 2024); clipping by the global norm, linear warm-up.
struct OptimizerSection {
  Method method = Method::adamw;
  double learning_rate = 1e-3;  ///< the peak
  double beta1 = 0.9;
  double beta2 = 0.95;
  double epsilon = 1e-8;
  double weight_decay = 0.1;
  double clip_norm = 1.0;  ///< 0: no clipping
  ScheduleKind schedule = ScheduleKind::cosine;
  std::int64_t warmup_steps = 0;
  /// cosine: steps from the end of the warm-up to the minimum, 0 means up to the last step.
  /// wsd (warm-up, stable, decay): length of the final linear decay, which ends at the last step; 0
  /// means none.
  std::int64_t decay_steps = 0;
  double min_ratio = 0.1;           ///< of the peak, reached at the end of the decay
  std::vector<std::string> groups;  ///< each for parse_group; of several that fit the first counts
  std::int64_t cooldown_steps = 0;  ///< a final linear ramp towards 0, on top of the schedule
};

struct ClusterSection {
  int replicas = 2;  ///< R, replica groups
  int shards = 1;    ///< S, ranks of a group: 2^n, and divides batch.lanes
  Share share = Share::update;
  std::vector<std::string> buckets;  ///< patterns of modules; empty: the blocks of lists
  int min_replicas = 1;              ///< the least that may commit a step
  std::string lighthouse;  ///< address of a running one; empty: the controller starts its own
  int heartbeat_ms = 100;
  int restarts_max = 1000;  ///< of all workers together in restart_window_s; then the run stops
  int restart_window_s = 3600;
  bool fault_tolerance =
      true;  ///< false: fixed membership, no quorum, no vote, no fencing; a failure ends the run
  double grace_seconds = 10;  ///< from SIGTERM to the end of all, at most
  double audit_cost = 0.005;  ///< fraction of step time spent recomputing waves; 0: no audits
  /// In MiB of fp32 parameters: up to which size blocks are merged into a bucket, and how much may
  /// be in flight beside the compute. The controller fills in unset ones (plan/bucket_choice.h).
  std::optional<double> bucket_mb{}, prefetch_mb{};
  std::optional<double> link_gbps{};  ///< of a worker, between hosts; unset: measured or nominal
  int tensor_parallel = 1, context_parallel = 1, pipeline_parallel = 1;
  /// Among how many neighbouring shards tokens travel to their experts. Any value asks for the
  /// hooks route, so that 1 has the bits of the others.
  std::optional<int> expert_parallel{};

  bool moves_tokens() const { return expert_parallel.value_or(1) > 1; }
  /// The workers that compute one lane together.
  int workers_per_lane() const { return tensor_parallel * context_parallel * pipeline_parallel; }
  int workers_per_replica() const { return shards * workers_per_lane(); }
  int workers() const { return replicas * workers_per_replica(); }
  /// Over how many workers `share` applies. Context-parallel ranks have the same parameters, so
  /// they shard them too.
  int sharding_degree() const { return shards * context_parallel; }
};

struct CheckpointSection {
  std::int64_t every = 0;  ///< steps; 0: none by steps
  int keep = 2;            ///< the newest so many stay
  std::string dir;         ///< empty: <run folder>/checkpoints
  /// "auto", "off" or a duration. Loading makes it "off" where only `every` is given.
  std::string interval = "auto";
  int keep_best = 0;  ///< so many with the lowest validation loss stay too
};

/// A program that keeps its own training loop (docs/guides/launch.md).
struct ScriptSection {
  std::vector<std::string> command;  ///< Python's arguments; empty: the job is no script
  int lanes = 1;                     ///< the number of torchrun processes whose batch it takes
  /// It is distributed by itself (docs/guides/torchrun.md): one replica, whose shards are its
  /// nodes.
  bool torchrun = false;
  std::vector<std::string> options{};  ///< of `teson torchrun`, each as "name=value"
};

struct Config {
  RunSection run;
  ModelSection model;
  DataSection data;
  BatchSection batch;
  TrainSection train;
  OptimizerSection optimizer;
  ClusterSection cluster;
  CheckpointSection checkpoint;
  LoraSection lora;
  ScriptSection script;
};

/// The model.module of a job whose train.init_from is built by transformers.
inline constexpr std::string_view transformers_module = "teson.hf:causal_lm";

/// The train.steps of a job whose length is not known yet.
inline constexpr std::int64_t steps_unknown = 1'000'000'000;

inline bool is_script(const Config& config) {
  return !config.script.command.empty();
}
inline bool is_python_model(const Config& config) {
  return config.model.module.find(':') != std::string::npos;
}
/// Whether batches are tokens of a corpus. Otherwise Python makes them.
inline bool has_corpus(const Config& config) {
  return config.data.function.empty() && config.data.dataset.empty() && !is_script(config);
}

std::string_view to_string(Mode mode);            ///< "exact"
std::string_view to_string(Compute compute);      ///< "fp32"
std::string_view to_string(DeviceKind kind);      ///< "auto"
std::string_view to_string(EngineKind kind);      ///< "eager"
std::string_view to_string(Recompute recompute);  ///< "full"
std::string_view to_string(Route route);          ///< "hooks"
std::string_view to_string(ScheduleKind kind);    ///< "wsd"
std::string_view to_string(Method method);        ///< "adamw"
std::string_view to_string(Share share);          ///< "weights"

/// Reads a TOML file of at most 1 MiB, then applies the overrides in order; each is "key=value" as
/// after `--set`: a TOML value, text may go without quotes. An empty path means defaults and
/// overrides only. Errors are `invalid`; the message has one line per problem, the first 10, each
/// "FILE:LINE:COLUMN: key: expected …, found …", an unknown key with the nearest known one.
Result<Config> load_config(const std::filesystem::path& path,
                           const std::vector<std::string>& overrides = {});
/// The same for text; `name` stands in for the file's name in messages.
Result<Config> parse_config(std::string_view text, std::string_view name,
                            const std::vector<std::string>& overrides = {});
/// Validates a Config that was changed after loading. Messages begin with `name`, and cite no line.
Result<void> validate_config(const Config& config, std::string_view name);

/// Every key, grouped by table: default, one sentence, type and limits, what a resume may do with
/// it. What `teson config --explain` prints. With `key` (a dotted key or a table's name) only that
/// part; `invalid`, naming the nearest, if there is none.
Result<std::string> explain_config(std::string_view key = {});
/// The same as a Markdown page: docs/reference/configuration.md.
std::string configuration_page();

/// Canonical form: every set key, in the order of the table. parse_config(to_toml(c)) gives c
/// again, to the bit.
std::string to_toml(const Config& config);
/// For Python: one JSON object with every dotted key, null where it is unset, and with the folders
/// "run_dir", "model_dir" and "base_model_dir".
std::string python_settings(const Config& config);

/// A key whose value differs, with both values as TOML.
struct ConfigDifference {
  std::string key;
  std::string left, right;
};
/// The keys whose change makes a run another run: model, data (not data.prepared), batch,
/// optimizer, and seed, mode, threads and compute of [train]. Not: names, folders, [cluster]
/// (replicas and min_replicas included), [checkpoint], evaluation, logging, generation, nan_limit.
/// Nor train.steps: a run may be extended.
std::vector<ConfigDifference> config_difference(const Config& a, const Config& b);
/// Whether the number of steps has a part in the learning rate before the last one: cosine with
/// decay_steps = 0, wsd with decay_steps > 0.
bool steps_move_the_rate(const Config& config);

/// Digest of what all workers of a run must agree on: what config_difference looks at, and
/// train.steps, nan_limit, checkpoint.every and cluster.shards, share and buckets. The program adds
/// its own parts (kernels, libraries) to it.
std::uint64_t plan_hash(const Config& config);

/// The preset with its overrides and the vocabulary: that of the tokenizer at hand, else
/// data.vocabulary, else the preset's. Its context is stretched to batch.sequence_length if need
/// be. `invalid` names the field; of a valid Config and without `vocabulary` it is valid.
Result<ModelShape> model_shape(const Config& config,
                               std::optional<std::uint64_t> vocabulary = std::nullopt);

/// All numbers of a shape, written out.
ModelSection model_section(const ModelShape& shape);
/// Takes over the numbers of another [model]. `invalid` if one is given here, too, and differs;
/// `where` says in its message whose model that is.
Result<void> take_numbers(Config& config, const ModelSection& model, std::string_view where);

/// What train.compute = "auto" stands for: bf16 where a GPU computes, or this machine's processor
/// multiplies it quickly; else fp32. Any other value stays what it is.
Compute choose_compute(Compute wanted, bool on_gpu);

/// Folders with their defaults filled in.
std::filesystem::path run_dir(const Config& config);
std::filesystem::path checkpoint_dir(const Config& config);
std::filesystem::path prepared_dir(const Config& config);
/// Where workers find train.init_from: for a Hub model, a link in the run's folder to the cache.
std::filesystem::path base_model_dir(const Config& config);
/// Where a run keeps its exported Python model: docs/formats/model.md.
std::filesystem::path model_dir(const Config& config);

/// Tokens that one committed step has trained on.
inline std::int64_t tokens_per_step(const Config& config) {
  return std::int64_t{config.batch.lanes} * config.batch.microbatches * config.batch.sequences *
         config.batch.sequence_length;
}
/// Sequences of one step, the unit of the sample ledger.
inline std::int64_t samples_per_step(const Config& config) {
  return std::int64_t{config.batch.lanes} * config.batch.microbatches * config.batch.sequences;
}

}  // namespace teson::job

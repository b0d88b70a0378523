#include <filesystem>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "teson/base/file.h"
#include "teson/job/config_keys.h"

namespace teson::apps {
namespace {

constexpr std::string_view common_settings =
    R"(# `teson config --explain` describes every key; `teson plan` estimates memory and time.

[run]
# Records and checkpoints go to runs/NAME. The same `teson train` command resumes from there.
name = {}

[data]
# Files, folders or patterns: text, JSON Lines, CSV, Parquet. "builtin:tiny" is a toy text.
corpus = {}
{}
[cluster]
replicas = 2            # data-parallel replicas; any of them may fail
shards = 1              # workers per replica, a power of two
share = "update"        # what they shard: "update" (ZeRO-1), "gradients" (ZeRO-2), "weights" (FSDP)

[checkpoint]
# every = 500           # steps; by default checkpoints are timed, at under 2 % of the run
keep = 2                # keep more to be able to --rewind further
)";

constexpr std::string_view pretraining_settings =
    R"(# tokenizer = "openai-community/gpt2"   # by default a BPE tokenizer is trained on the corpus

[model]
preset = "tiny"         # a Llama; `teson config --explain model` lists the sizes

[batch]                 # tokens per step: the product of these four
lanes = 4               # fixed slices of the global batch; at least replicas x shards
microbatches = 1        # gradient accumulation steps per lane
sequences = 4           # microbatch size
sequence_length = 64

[train]
steps = 200
compute = "auto"        # bf16 mixed precision where the hardware has it, else fp32

[optimizer]             # AdamW with a cosine schedule
learning_rate = 3e-3    # lower it for larger models: 3e-4 at 8B parameters
warmup_steps = 20
weight_decay = 0.1
)";

constexpr std::string_view fine_tuning_settings =
    R"(# Conversations get the model's chat template, packing and assistant-only loss.
# validation = "valid.jsonl"            # by default 5 % of the corpus is held out

[batch]                 # tokens per step: the product of these four
lanes = 2               # fixed slices of the global batch; at least replicas x shards
microbatches = 1        # gradient accumulation steps per lane
sequences = 1           # microbatch size
sequence_length = 512   # `teson prepare` counts the conversations that do not fit

[train]
# Any causal language model on the Hugging Face Hub or in a folder, or a run.
init_from = {}
epochs = 1
compute = "auto"        # bf16 mixed precision where the hardware has it, else fp32

[optimizer]             # AdamW with a cosine schedule
learning_rate = 2e-5
warmup_steps = 5
weight_decay = 0

[lora]
# rank = 16             # train low-rank adapters instead of all weights; raise learning_rate to 2e-4
)";

struct InitArguments {
  std::string file = "job.toml";
  std::string model;
  std::vector<std::string> corpus = {"builtin:tiny"};
};

Result<void> write_job(const InitArguments& arguments) {
  const std::filesystem::path path = arguments.file;
  std::error_code code;
  if (std::filesystem::exists(std::filesystem::symlink_status(path, code))) {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' exists already; name another file: teson init FILE", arguments.file));
  }
  const std::string text = fmt::format(
      common_settings, job::toml_value(path.stem().string()), job::toml_value(arguments.corpus),
      arguments.model.empty()
          ? std::string(pretraining_settings)
          : fmt::format(fine_tuning_settings, job::toml_value(arguments.model)));
  TESON_TRY_VOID(job::parse_config(text, arguments.file));
  if (path.has_parent_path()) TESON_TRY_VOID(make_folders(path.parent_path()));
  TESON_TRY_VOID(write_file_atomic(std::filesystem::absolute(path), text));
  fmt::print("wrote '{}'. Next: teson train {}\n", arguments.file,
             cluster::shell_word(arguments.file));
  if (arguments.corpus == InitArguments().corpus)
    fmt::print("It trains on a toy text until you set data.corpus.\n");
  return {};
}

}  // namespace

void add_init(CLI::App& app, int& status) {
  auto arguments = std::make_shared<InitArguments>();
  auto* command = app.add_subcommand(
      "init", "Write a commented starting configuration, for pretraining or fine-tuning");
  command->add_option("file", arguments->file, "The TOML file to write")->capture_default_str();
  command->add_option("--from", arguments->model,
                      "Fine-tune this model: a name on the Hugging Face Hub, a folder or a run");
  command
      ->add_option("--data", arguments->corpus,
                   "Training data: a file, folder or pattern. Repeatable")
      ->take_all()
      ->allow_extra_args(false);
  command->callback([arguments, &status] {
    const auto written = write_job(*arguments);
    status = written ? ExitStatus::done : report(written.error());
  });
}

}  // namespace teson::apps

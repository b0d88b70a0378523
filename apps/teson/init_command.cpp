#include <algorithm>
#include <filesystem>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/controller/control/choose_workers.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/hosts/local_gpus.h"
#include "teson/job/config_keys.h"
#include "teson/job/resources.h"
#include "teson/plan/device.h"

namespace teson::apps {
namespace {

constexpr std::string_view common_settings =
    R"(# `teson config --explain` describes every key; `teson plan` estimates memory and time.

[run]
# Records and checkpoints go to runs/NAME. The same `teson train` command resumes from there.
name = {name}

[data]
# Files, folders or patterns: text, JSON Lines, CSV, Parquet. "builtin:tiny" is a toy text.
corpus = {corpus}
{settings}
[cluster]
replicas = {replicas:<12} # data-parallel replicas; any of them may fail
shards = {shards:<14} # workers per replica, a power of two
share = {share:<15} # what they shard: "update" (ZeRO-1), "gradients" (ZeRO-2), "weights" (FSDP)

[checkpoint]
# every = 500           # steps; by default checkpoints are timed, at under 2 % of the run
keep = 2                # keep more to be able to --rewind further
)";

constexpr std::string_view pretraining_settings =
    R"(# tokenizer = "openai-community/gpt2"   # by default a BPE tokenizer is trained on the corpus

[model]
preset = "tiny"         # a Llama; `teson config --explain model` lists the sizes

[batch]                 # tokens per step: the product of these four
lanes = {lanes:<15} # fixed slices of the global batch; at least replicas x shards
microbatches = 1        # gradient accumulation steps per lane
sequences = 4           # microbatch size
sequence_length = 64

[train]
steps = 200
compute = "auto"        # bf16 mixed precision where the hardware has it, else fp32
threads = {threads:<13} # CPU threads per worker; they affect rounding, so a run keeps its number

[optimizer]             # AdamW with a cosine schedule
learning_rate = 3e-3    # lower it for larger models: 3e-4 at 8B parameters
warmup_steps = 20
weight_decay = 0.1
)";

constexpr std::string_view fine_tuning_settings =
    R"(# Conversations get the model's chat template, packing and assistant-only loss.
# validation = "valid.jsonl"            # by default 5 % of the corpus is held out

[batch]                 # tokens per step: the product of these four
lanes = {lanes:<15} # fixed slices of the global batch; at least replicas x shards
microbatches = 1        # gradient accumulation steps per lane
sequences = 1           # microbatch size
sequence_length = 512
fit_conversations = true  # raises that length to the longest conversation

[train]
# Any causal language model on the Hugging Face Hub or in a folder, or a run.
init_from = {model}
epochs = 1
compute = "auto"        # bf16 mixed precision where the hardware has it, else fp32
threads = {threads:<13} # CPU threads per worker; they affect rounding, so a run keeps its number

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

std::string job_text(const InitArguments& arguments, const controller::WorkerChoice& choice) {
  const std::string settings = fmt::format(
      fmt::runtime(arguments.model.empty() ? pretraining_settings : fine_tuning_settings),
      fmt::arg("model", job::toml_value(arguments.model)), fmt::arg("lanes", choice.lanes),
      fmt::arg("threads", choice.threads));
  return fmt::format(
      fmt::runtime(common_settings),
      fmt::arg("name", job::toml_value(std::filesystem::path(arguments.file).stem().string())),
      fmt::arg("corpus", job::toml_value(arguments.corpus)), fmt::arg("settings", settings),
      fmt::arg("replicas", choice.replicas), fmt::arg("shards", choice.shards),
      fmt::arg("share", choice.shards > 1 ? R"("weights")" : R"("update")"));
}

controller::Hardware find_hardware() {
  controller::Hardware hardware{.cores = job::usable_cores(), .memory_bytes = job::usable_memory()};
  const std::string gpus = hosts::list_gpus();
  hardware.gpus = hosts::count_gpus(gpus);
  const auto smallest_known =
      std::ranges::min(plan::devices().subspan(1), {}, &plan::Device::capacity_bytes);
  hardware.gpu_bytes =
      hosts::gpu_bytes_per_worker(gpus, hardware.gpus).value_or(smallest_known.capacity_bytes);
  return hardware;
}

// The file gets plain numbers, so that it means the same run on every machine.
controller::WorkerChoice fit_to_machine(job::Config config) {
  const controller::Hardware hardware = find_hardware();
  config.train.device = hardware.gpus > 0 ? job::DeviceKind::cuda : job::DeviceKind::cpu;
  const auto resolved =
      controller::resolve_job(config, {controller::Purpose::plan, {.start_anew = true}});
  std::optional<plan::Model> model;
  if (const auto error = resolved ? (*resolved)->base_model_error : resolved.error()) {
    fmt::print(
        stderr,
        "warning: the model's size is not known, so check the memory with `teson plan`: {}\n",
        error->message);
  } else {
    config = (*resolved)->config;
    model = (*resolved)->model->model;
  }
  const auto choice = controller::choose_workers(config, model, hardware);
  fmt::print("for {}: {} of {}{}\n",
             hardware.gpus > 0
                 ? counted(hardware.gpus, "GPU")
                 : fmt::format("{} and {:.1f} GB", counted(hardware.cores, "CPU core"),
                               1e-9 * static_cast<double>(hardware.memory_bytes)),
             counted(choice.replicas, "replica"), counted(choice.shards, "worker"),
             hardware.gpus > 0 ? "" : " with " + counted(choice.threads, "thread"));
  if (!choice.fits) {
    fmt::print(stderr,
               "warning: this model probably needs more memory than this machine has. Set "
               "lora.rank, or see `teson plan --device h100` for a layout on GPUs\n");
  }
  return choice;
}

Result<void> write_job(const InitArguments& arguments) {
  const std::filesystem::path path = arguments.file;
  std::error_code code;
  if (std::filesystem::exists(std::filesystem::symlink_status(path, code))) {
    return fail(ErrorKind::invalid, "'{}' exists already; name another file: teson init FILE",
                arguments.file);
  }
  const controller::WorkerChoice least{.lanes = arguments.model.empty() ? 4 : 2};
  TESON_TRY(const auto config, job::parse_config(job_text(arguments, least), arguments.file));
  const std::string text = job_text(arguments, fit_to_machine(config));
  TESON_TRY_VOID(job::parse_config(text, arguments.file));
  if (path.has_parent_path()) TESON_TRY_VOID(make_folders(path.parent_path()));
  TESON_TRY_VOID(write_file_atomic(std::filesystem::absolute(path), text));
  fmt::print("wrote '{}'. Next: teson train {}\n", arguments.file,
             hosts::shell_word(arguments.file));
  if (arguments.corpus == InitArguments().corpus)
    fmt::print("It trains on a toy text until you set data.corpus.\n");
  return {};
}

}  // namespace

void add_init(Commands& commands) {
  auto [command, arguments] =
      commands.add("init",
                   "Write a commented starting configuration for pretraining or fine-tuning, with "
                   "workers and threads for this machine",
                   write_job);
  command->add_option("file", arguments->file, "The TOML file to write")->capture_default_str();
  command->add_option("--from", arguments->model,
                      "Fine-tune this model: a name on the Hugging Face Hub, a folder or a run");
  command
      ->add_option("--data", arguments->corpus,
                   "Training data: a file, folder or pattern. Repeatable")
      ->take_all()
      ->allow_extra_args(false);
}

}  // namespace teson::apps

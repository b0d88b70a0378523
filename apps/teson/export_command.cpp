#include <filesystem>
#include <stop_token>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "teson/base/contains.h"
#include "teson/base/enum_value.h"
#include "teson/base/file_exists.h"
#include "teson/controller/session/signals.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_folder.h"
#include "teson/job/serves_calls.h"
#include "teson/weights/export.h"

namespace teson::apps {
namespace {

struct ExportArguments {
  std::string data;
  std::string model;
  std::string folder;
  std::string attribute;
  std::string type = "fp32";
  bool merge = false;
};

// For a Qwen 2, AutoTokenizer splits text by Qwen's pattern, whatever tokenizer.json says.
void warn_of_foreign_tokenizer(const weights::ModelSource& source) {
  if (!source.shape() || !source.shape()->attention_bias) return;
  const std::string tokenizer = source.tokenizer().value_or("");
  if (tokenizer.empty() || contains(tokenizer, R"(\\p{L}+|\\p{N}| ?)")) return;
  fmt::print(
      stderr,
      "warning: the model is a Qwen 2 with another tokenizer than Qwen's, so AutoTokenizer would "
      "give other tokens than training; use PreTrainedTokenizerFast.from_pretrained\n");
}

Result<void> write_model(const ExportArguments& arguments, const std::stop_token& stop) {
  TESON_TRY(const auto source, weights::ModelSource::open(arguments.model, arguments.data));
  weights::ExportOptions options;
  options.type = enum_value<weights::NumberType>(arguments.type).value();
  options.merge = arguments.merge;
  TESON_TRY(const std::string loading,
            weights::export_model(*source, arguments.folder, options, stop));
  warn_of_foreign_tokenizer(*source);
  if (!file_exists(std::filesystem::path(arguments.folder) / "tokenizer_config.json")) {
    fmt::print(stderr,
               "warning: no tokenizer is written, since the run has none; add yours with its "
               "save_pretrained\n");
  }
  fmt::print("'{}' is written: {}\n", arguments.folder, loading);
  return {};
}

bool is_actors_run(const std::filesystem::path& folder) {
  const auto config = job::load_config(job::RunPaths{folder}.config());
  return config && job::serves_calls(*config);
}

// The model is a run, or lies in its folder `saved` or `checkpoints`.
bool is_of_actor(const ExportArguments& arguments) {
  const std::filesystem::path model = arguments.model;
  return !arguments.attribute.empty() || is_actors_run(model) || is_actors_run(model / "../..");
}

/// Returns only on failure. Only Python reads an actor's state.
Result<void> exec_actor_export(const ExportArguments& arguments) {
  std::vector<std::string> command = data::python_command("teson.launch.serving.export");
  command.insert(command.end(), {arguments.model, arguments.folder, arguments.attribute,
                                 arguments.type, arguments.merge ? "merge" : ""});
  const Error error = exec_program(command);
  return fail(error.kind, error.message + "; TESON_PYTHON names another Python");
}

int run_export(const ExportArguments& arguments) {
  if (is_of_actor(arguments)) return status_of(exec_actor_export(arguments));
  std::stop_source interrupted;
  const cluster::Signals signals([&](int) { interrupted.request_stop(); });
  const auto done = write_model(arguments, interrupted.get_token());
  const int status = status_of(done);
  return !done && interrupted.stop_requested() ? ExitStatus::interrupted : status;
}

}  // namespace

void add_export(Commands& commands) {
  auto [command, arguments] =
      commands.add("export", "Export a model in Hugging Face format (safetensors)", run_export);
  command
      ->add_option("model", arguments->model,
                   "Run directory (uses its latest checkpoint), RUN/best, checkpoint or bucket URL")
      ->required();
  command->add_option("folder", arguments->folder, "Output directory to create")->required();
  command->add_option("--type", arguments->type, "Weight dtype: fp32, fp16 or bf16")
      ->check([](const std::string& name) {
        return enum_value<weights::NumberType>(name)
                   ? std::string()
                   : fmt::format("expected fp32, fp16 or bf16, found {}", name);
      })
      ->capture_default_str();
  command->add_flag(
      "--merge", arguments->merge,
      "Merge a LoRA run's adapters into its base model, instead of writing them alone");
  command->add_option("--attribute", arguments->attribute,
                      "Which module of a replicated actor, if it trains several, such as policy");
  add_prepared_folder(*command, arguments->data);
}

}  // namespace teson::apps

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
#include "teson/base/url.h"
#include "teson/controller/session/signals.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_folder.h"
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
  bool weights_only = false;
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

/// Returns only on failure. Only Python reads the state of a script or an actor.
Result<void> exec_script_export(const ExportArguments& arguments,
                                const controller::FoundCheckpoint& found) {
  if (is_url(found.entry.path))
    return fail(ErrorKind::invalid, "a script's checkpoint in a bucket must be downloaded first");
  std::vector<std::string> command = data::python_command("teson.launch.export.command");
  command.insert(command.end(),
                 {found.entry.path, arguments.folder, arguments.attribute, arguments.type,
                  arguments.merge ? "merge" : "", arguments.weights_only ? "weights" : ""});
  const Error error = exec_program(command);
  return fail(error.kind, error.message + "; TESON_PYTHON names another Python");
}

bool is_scripts_run(const std::filesystem::path& folder) {
  const auto config = job::load_config(job::RunPaths{folder}.config());
  return config && job::is_script(*config);
}

int run_export(ExportArguments arguments) {
  const auto found = controller::find_checkpoint(arguments.model);
  if (found && job::is_script(found->config))
    return status_of(exec_script_export(arguments, *found));
  // ModelSource takes further forms, and passes over a damaged checkpoint of a run.
  const std::string& model = arguments.model;
  const bool has_selector = !is_url(model) && !file_exists(model) && contains(model, ':');
  if (!found && (has_selector || is_scripts_run(model) || !arguments.attribute.empty()))
    return report(found.error());
  if (!arguments.attribute.empty())
    return report({ErrorKind::invalid, "--attribute: this run has only one model; leave it out"});
  if (has_selector) arguments.model = found->entry.path;
  std::stop_source interrupted;
  const controller::Signals signals([&](int) { interrupted.request_stop(); });
  const auto done = write_model(arguments, interrupted.get_token());
  const int status = status_of(done);
  return !done && interrupted.stop_requested() ? ExitStatus::interrupted : status;
}

}  // namespace

void add_export(Commands& commands) {
  auto [command, arguments] = commands.add(
      "export",
      "Export a model in Hugging Face format (safetensors), and a script's optimizer and scheduler",
      run_export);
  command
      ->add_option("model", arguments->model,
                   "Run directory (uses its latest checkpoint), RUN:STEP, RUN:NAME, RUN/best, "
                   "checkpoint or bucket URL")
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
                      "Which module of a script or an actor, if it trains several, such as policy");
  command->add_flag("--weights-only", arguments->weights_only,
                    "Leave out the optimizer, scheduler and Trainer state of a script or an actor");
  add_prepared_folder(*command, arguments->data);
}

}  // namespace teson::apps

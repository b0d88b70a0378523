#include <filesystem>
#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/contains.h"
#include "teson/base/file_exists.h"
#include "teson/base/url.h"
#include "teson/controller/resolve/hub.h"
#include "teson/weights/model_source.h"
#include "teson/weights/tensor_files.h"
#include "teson/weights/transformers_model.h"

namespace teson::apps {
namespace {

struct GenerateArguments {
  std::string checkpoint;
  std::string prompt;
  std::string question;
  std::string data;
  int tokens = 100;
  double temperature = 0.8;
  double top_p = 0.95;
  int top_k = 0;
  std::uint64_t seed = 1;
};

Result<std::filesystem::path> download_model(const std::string& name) {
  TESON_TRY(const auto folder, controller::download({.name = name}, {}));
  const bool has_index = file_exists(folder / weights::index_file);
  if (!has_index && file_exists(folder / weights::tensors_file)) return folder;
  TESON_TRY(const auto source, weights::ModelSource::open_without_weights(folder));
  // This takes seconds, and only saves a useless download: loading checks the model too.
  if (!source->shape() && !has_index) {
    job::Config config;
    config.train.init_from = name;
    config.batch.sequence_length = 1;
    TESON_TRY_VOID(weights::check_causal_lm(config, folder, {}));
  }
  return controller::download({.name = name, .revision = folder.filename(), .weights = true}, {});
}

Result<void> run_generate(GenerateArguments arguments) {
  if (contains(arguments.checkpoint, '/') && controller::is_hub_name(arguments.checkpoint)) {
    TESON_TRY(arguments.checkpoint, download_model(arguments.checkpoint));
  }
  std::error_code code;
  const std::filesystem::path named = arguments.checkpoint;
  if (!is_url(named) && named.filename() != "best" && !std::filesystem::is_directory(named, code)) {
    return fail(ErrorKind::invalid,
                "'{}' is no folder; give a run's folder or one of its checkpoints/",
                arguments.checkpoint);
  }
  return fail(
      exec_worker({"generate", arguments.checkpoint,
                   arguments.question.empty() ? arguments.prompt : arguments.question,
                   fmt::format("{}", arguments.tokens), fmt::format("{}", arguments.temperature),
                   fmt::format("{}", arguments.top_p), fmt::format("{}", arguments.top_k),
                   fmt::format("{}", arguments.seed), arguments.question.empty() ? "text" : "chat",
                   arguments.data}));
}

}  // namespace

void add_generate(Commands& commands) {
  auto [command, arguments] =
      commands.add("generate", "Generate text with a trained model", run_generate);
  command
      ->add_option("checkpoint", arguments->checkpoint,
                   "Run directory (uses its latest checkpoint), RUN/best, checkpoint, bucket URL, "
                   "Hugging Face directory "
                   "or Hub name")
      ->required();
  auto* prompt = command->add_option("--prompt", arguments->prompt,
                                     "Text to continue; empty starts a new document");
  command
      ->add_option("--chat", arguments->question,
                   "User message, formatted with the model's chat template")
      ->excludes(prompt);
  command->add_option("--tokens", arguments->tokens, "Maximum number of new tokens")
      ->check(number_from(1, 100'000))
      ->capture_default_str();
  command
      ->add_option("--temperature", arguments->temperature,
                   "Sampling temperature; 0 is greedy decoding")
      ->check(number_from(0.0, 10.0))
      ->capture_default_str();
  command->add_option("--top-p", arguments->top_p, "Nucleus sampling threshold")
      ->check(CLI::Validator(
          [](std::string& text) {
            double value = 0;
            const bool fits = CLI::detail::lexical_cast(text, value) && value > 0 && value <= 1;
            return fits ? std::string() : fmt::format("expected above 0 to 1, found {}", text);
          },
          "above 0 to 1"))
      ->capture_default_str();
  command
      ->add_option("--top-k", arguments->top_k, "Sample from the K most likely tokens; 0 disables")
      ->check(number_from(0, 1'000'000))
      ->capture_default_str();
  command->add_option("--seed", arguments->seed, "Sampling seed")->capture_default_str();
  add_prepared_folder(*command, arguments->data);
}

}  // namespace teson::apps

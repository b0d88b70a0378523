#include <algorithm>
#include <cstdio>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/data/sample_text.h"
#include "teson/job/config.h"
#include "teson/job/python_batches.h"

namespace teson::apps {
namespace {

struct PrepareArguments {
  std::string file;
  std::vector<std::string> overrides;
  int show = 0;
  bool json = false;
};

Result<void> show_samples(const job::Config& config, const data::PreparedCorpus& corpus,
                          const PrepareArguments& arguments) {
  TESON_TRY(const auto sampler, controller::row_sampler(config, corpus));
  const auto count = std::min<std::uint64_t>(arguments.show, sampler.samples());
  for (std::uint64_t number = 0; number < count; ++number) {
    TESON_TRY(const auto row, sampler.read(number, 0, 0));
    if (arguments.json) {
      fmt::print("{}", data::sample_json(row));
    } else {
      fmt::print("\n=== sample {}: {} of {} tokens carry ⟦loss⟧\n{}", number + 1, row.targets(),
                 config.batch.sequence_length, data::sample_text(row, corpus.tokenizer()));
    }
  }
  return {};
}

Result<void> run_prepare(const PrepareArguments& arguments) {
  TESON_TRY(const auto config, load_job(arguments.file, arguments.overrides));
  if (!job::has_corpus(config)) {
    if (arguments.show > 0)
      return fail(ErrorKind::invalid,
                  "--show needs a corpus; to see batches from Python, use teson train --debug");
    fmt::print("batches: from {}\n", job::batch_source(config));
    return {};
  }
  TESON_TRY(const auto resolved, controller::resolve_job(config, {controller::Purpose::prepare}));
  const auto& [corpus, report] = *resolved->corpus;
  // Samples are shown even if there are too few to train on.
  const auto fitted = controller::check_corpus(resolved->config, corpus);
  fmt::print(arguments.json ? stderr : stdout, "{}{}", report, fitted ? fitted->report : "");
  const auto shown =
      arguments.show > 0 ? show_samples(resolved->config, corpus, arguments) : Result<void>{};
  if (fitted) return shown;
  std::fflush(stdout);
  return fail(fitted.error());
}

}  // namespace

void add_prepare(Commands& commands) {
  auto [command, arguments] =
      commands.add("prepare",
                   "Tokenize the data ahead of training. Verifies existing token "
                   "shards and rebuilds corrupt ones",
                   run_prepare);
  command->add_option("file", arguments->file, "TOML configuration")->required();
  add_overrides(*command, arguments->overrides);
  auto* show = command
                   ->add_option("--show", arguments->show,
                                "Print the first N sequences as the model will see them, with the "
                                "tokens that carry loss marked")
                   ->check(number_from(0, 1'000'000'000));
  command
      ->add_flag("--json", arguments->json,
                 "Print them as JSON Lines: input_ids, labels and position_ids")
      ->needs(show);
}

}  // namespace teson::apps

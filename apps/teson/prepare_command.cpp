#include <algorithm>
#include <cstdio>
#include <memory>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/cluster/choose_packing.h"
#include "teson/cluster/prepare_corpus.h"
#include "teson/cluster/python_model.h"
#include "teson/cluster/resume.h"
#include "teson/console/output.h"
#include "teson/data/job_data.h"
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

// The first sequences in the order of training, which does not depend on the batch's size.
Result<void> show_samples(const job::Config& config, const data::PreparedCorpus& corpus,
                          const PrepareArguments& arguments) {
  data::SamplerOptions options = data::sampler_options(config, corpus);
  options.lanes = options.microbatches = options.rows = 1;
  TESON_TRY(const auto sampler, data::Sampler::make(corpus.train(), options));
  const auto count = std::min<std::uint64_t>(arguments.show, sampler.samples());
  for (std::uint64_t number = 0; number < count; ++number) {
    TESON_TRY(const auto row, sampler.read(number, 0, 0));
    if (arguments.json) {
      fmt::print("{}", data::sample_json(row));
    } else {
      fmt::print("\n=== sample {}: {} of {} tokens carry ⟦loss⟧\n{}", number + 1, row.targets(),
                 options.sequence_length, data::sample_text(row, corpus.tokenizer()));
    }
  }
  return {};
}

Result<void> run(const PrepareArguments& arguments) {
  TESON_TRY(auto config, load_job(arguments.file, arguments.overrides));
  if (!job::has_corpus(config)) {
    if (arguments.show > 0)
      return fail(ErrorKind::invalid,
                  "--show needs a corpus; to see batches from Python, use teson train --debug");
    fmt::print("batches: from {}\n", job::batch_source(config));
    return {};
  }
  TESON_TRY(const auto pretrained, cluster::find_pretrained(config, cluster::Needs::tokenizer));
  TESON_TRY(const auto ready, cluster::prepare_corpus(config, pretrained, true, {}));
  if (const auto before = cluster::resumed_config(config, /*start_anew=*/false)) {
    TESON_TRY_VOID(cluster::keep_python_choices(config, before));
  } else if (config.model.module == job::transformers_module) {
    // This command runs no code of the user's, and its tokens are right without a model.
    const auto chosen = cluster::choose_packing(config, ready.corpus, {});
    if (!chosen) console::tell_message(chosen.error().message, "warning");
  }
  // Samples are shown even if there are too few to train on.
  const auto fitted = cluster::fit_job_to_corpus(config, ready.corpus);
  fmt::print(arguments.json ? stderr : stdout, "{}{}", ready.report, fitted.value_or(""));
  const auto shown =
      arguments.show > 0 ? show_samples(config, ready.corpus, arguments) : Result<void>{};
  if (fitted) return shown;
  std::fflush(stdout);
  return fail(fitted.error());
}

}  // namespace

void add_prepare(CLI::App& app, int& status) {
  auto arguments = std::make_shared<PrepareArguments>();
  auto* command = app.add_subcommand("prepare",
                                     "Tokenize the data ahead of training. Verifies existing token "
                                     "shards and rebuilds corrupt ones");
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
  command->callback([arguments, &status] {
    const auto done = run(*arguments);
    status = done ? ExitStatus::done : report(done.error());
  });
}

}  // namespace teson::apps

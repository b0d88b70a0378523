#include "teson/cluster/choose_packing.h"

#include <algorithm>
#include <vector>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/json.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/worker_program.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/data/job_data.h"
#include "teson/data/python_helper.h"

namespace teson::cluster {
namespace {

constexpr std::uint64_t trial_tokens = 1024;

Result<nlohmann::json> run_trial(const job::Config& config, const data::PreparedCorpus& corpus,
                                 const std::stop_token& stop) {
  std::vector<std::int64_t> tokens(std::min(trial_tokens, corpus.train().size()));
  TESON_TRY_VOID(corpus.train().read(0, tokens));
  TESON_TRY(const nlohmann::json settings, parse_json(job::python_settings(config)));
  TESON_TRY(const auto interpreter, model_python(config, program_folder()));
  return data::PythonHelper(interpreter.string(), stop)
      .call({{"command", "trial"},
             {"settings", settings},
             {"tokens", tokens},
             {"padding", corpus.tokenizer().end_of_text()}},
            "", [](std::string_view) { return Result<void>(); });
}

// 0 if the job cannot be trained at all, which is reported later.
double sequences_per_epoch(const job::Config& config, const data::PreparedCorpus& corpus) {
  data::SamplerOptions options = data::sampler_options(config, corpus);
  options.lanes = options.microbatches = options.rows = 1;
  const auto sampler = data::Sampler::make(corpus.train(), options);
  return sampler ? static_cast<double>(sampler->samples()) : 0;
}

}  // namespace

Result<void> choose_packing(job::Config& config, const data::PreparedCorpus& corpus,
                            const std::stop_token& stop) {
  if (!job::is_python_model(config) || !data::sampler_options(config, corpus).layout.positions)
    return {};
  TESON_TRY(const nlohmann::json found, run_trial(config, corpus, stop));
  const std::string problem = console::printable(found.at("problem").get<std::string>());
  const bool is_asked_for = config.data.packing == true || config.data.document_masking == true;
  if (problem.empty() || (is_asked_for && found.at("is_certain") == false)) return {};
  if (is_asked_for) {
    return fail(ErrorKind::invalid,
                fmt::format("{} is true, but this model cannot keep documents apart: {}. Leave the "
                            "key out, or set data.document_masking = false to let them see each "
                            "other",
                            config.data.document_masking ? "data.document_masking" : "data.packing",
                            problem));
  }
  const double packed = sequences_per_epoch(config, corpus);
  config.data.packing = false;
  if (packed == 0) return {};
  console::tell(fmt::format(
      "packing: each conversation gets a sequence of its own, because {}. An epoch takes {:.1f} "
      "times as many sequences as packed; a shorter batch.sequence_length saves padding\n",
      problem, sequences_per_epoch(config, corpus) / packed));
  return {};
}

}  // namespace teson::cluster

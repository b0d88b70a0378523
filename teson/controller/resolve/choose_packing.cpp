#include <algorithm>
#include <vector>

#include <nlohmann/json.hpp>

#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/data/job_data.h"

namespace teson::cluster {
namespace {

constexpr std::uint64_t trial_tokens = 1024;

// 0 if the job cannot be trained at all, which is reported later.
double sequences_per_epoch(const job::Config& config, const data::PreparedCorpus& corpus) {
  const auto sampler = row_sampler(config, corpus);
  return sampler ? static_cast<double>(sampler->samples()) : 0;
}

}  // namespace

Result<void> choose_packing(Draft& draft) {
  job::Config& config = draft.config;
  const data::PreparedCorpus& corpus = draft.corpus->corpus;
  if (draft.is_resumed || !job::is_python_model(config) ||
      !data::sampler_options(config, corpus).layout.positions)
    return {};
  std::vector<std::int64_t> tokens(std::min(trial_tokens, corpus.train().size()));
  TESON_TRY_VOID(corpus.train().read(0, tokens));
  const nlohmann::json request = {
      {"command", "trial"}, {"tokens", tokens}, {"padding", corpus.tokenizer().end_of_text()}};
  // The export needs the trial's answer, but its imports take nearly as long.
  const auto start_exporter = [&]() -> Result<void> {
    if (!draft.folder) return {};
    TESON_TRY(draft.exporter, model_helper(config, draft.stop));
    TESON_TRY_VOID(ask_model_python(*draft.exporter, config, {{"command", "import"}}));
    return {};
  };
  TESON_TRY(const auto helper, model_helper(config, draft.stop));
  TESON_TRY(const nlohmann::json found, ask_model_python(*helper, config, request, start_exporter));
  const std::string problem = console::printable(found.at("problem").get<std::string>());
  const bool is_asked_for = config.data.packing == true || config.data.document_masking == true;
  if (problem.empty() || (is_asked_for && found.at("is_certain") == false)) return {};
  if (is_asked_for) {
    return fail(ErrorKind::invalid,
                "{} is true, but this model cannot keep documents apart: {}. Leave the "
                "key out, or set data.document_masking = false to let them see each "
                "other",
                config.data.document_masking ? "data.document_masking" : "data.packing", problem);
  }
  const double packed = sequences_per_epoch(config, corpus);
  config.data.packing = false;
  if (packed == 0) return {};
  console::tell(
      "packing: each conversation gets a sequence of its own, because {}. An epoch takes {:.1f} "
      "times as many sequences as packed; a shorter batch.sequence_length saves padding\n",
      problem, sequences_per_epoch(config, corpus) / packed);
  return {};
}

}  // namespace teson::cluster

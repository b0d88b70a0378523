#include <algorithm>
#include <vector>

#include <nlohmann/json.hpp>

#include "teson/base/ceil_div.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/data/job_data.h"

namespace teson::controller {
namespace {

constexpr std::uint64_t trial_tokens = 1024;
// Kernels and context parallelism prefer such multiples.
constexpr std::int64_t length_unit = 64;

// 0 if the job cannot be trained at all, which is reported later.
double sequences_per_epoch(const job::Config& config, const data::PreparedCorpus& corpus) {
  const auto sampler = row_sampler(config, corpus);
  return sampler ? static_cast<double>(sampler->samples()) : 0;
}

}  // namespace

Result<void> fit_conversations(Draft& draft) {
  job::Config& config = draft.config;
  if (draft.is_resumed || config.batch.fit_conversations != true) return {};
  const data::PreparedCorpus& corpus = draft.corpus->corpus;
  std::int64_t length = 0;
  for (const auto split : {corpus.train_conversations(), corpus.validation_conversations()}) {
    // The last token is only a target.
    for (const data::IndexedConversation& conversation : split)
      length = std::max(length, std::int64_t{conversation.tokens} - 1);
  }
  if (length <= config.batch.sequence_length) return {};
  const auto context = config.train.init_from.empty() ? std::nullopt : config.model.context;
  if (context && length > *context) {
    return fail(ErrorKind::invalid,
                "the longest conversation needs {} tokens, but the model's context has {}. Remove "
                "such conversations, or have them cut: set batch.sequence_length, and "
                "batch.fit_conversations = false",
                length, *context);
  }
  const std::int64_t rounded = ceil_div(length, length_unit) * length_unit;
  config.batch.sequence_length = static_cast<int>(std::min(rounded, context.value_or(rounded)));
  draft.model.reset();  // Its memory is checked again.
  console::tell("batch:  sequence_length = {}, so that the longest conversation fits\n",
                config.batch.sequence_length);
  return job::validate_config(config, "the configuration");
}

Result<void> choose_packing(Draft& draft) {
  job::Config& config = draft.config;
  const data::PreparedCorpus& corpus = draft.corpus->corpus;
  if ((draft.is_resumed && !begins_stage(draft)) || !job::is_python_model(config) ||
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

}  // namespace teson::controller

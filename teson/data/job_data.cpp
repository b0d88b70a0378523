#include "teson/data/job_data.h"

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/job/corpus_parts.h"

namespace teson::data {
namespace {

std::uint32_t number(int value) {
  return static_cast<std::uint32_t>(value);
}

DocumentLayout layout_of(const job::Config& config, const PreparedCorpus& corpus,
                         std::span<const IndexedConversation> conversations) {
  const bool packs = corpus.manifest().has_conversations();
  const bool shares_rows = config.data.packing.value_or(true);
  const Tokenizer& tokenizer = corpus.tokenizer();
  return {.conversations = conversations,
          .packs = packs,
          .positions = config.data.document_masking.value_or(packs && shares_rows),
          .masks_text = config.data.document_masking.value_or(false),
          .end_of_text = tokenizer.end_of_text(),
          .end_is_begin = tokenizer.begin_of_text() == tokenizer.end_of_text(),
          .shares_rows = shares_rows};
}

// A name covers all that decides which sample a part's draw gets.
std::vector<std::uint64_t> names_of_parts(const job::Config& config, const CorpusManifest& manifest,
                                          const SamplerOptions& options) {
  std::vector<std::uint64_t> names;
  const auto add = [&](std::uint64_t tokens) {
    names.push_back(hash64(fmt::format("{} {} {} {} {} {}", manifest.tokenizer, tokens,
                                       options.seed, options.sequence_length, options.layout.packs,
                                       options.layout.shares_rows)));
  };
  for (const MixturePart& part : options.parts)
    add(part.tokens);
  if (options.parts.empty()) add(manifest.train.tokens);
  for (const auto& [source, sha256] : manifest.sources) {
    if (source.part >= config.data.corpus.size()) continue;  // It is for validation.
    std::uint64_t& name = names.at(options.parts.empty() ? 0 : source.part);
    name = hash64(sha256, name);
  }
  return names;
}

Result<ValidationSet> validation_between(const job::Config& config, const PreparedCorpus& corpus,
                                         std::uint64_t begin, std::uint64_t end) {
  return ValidationSet::make(corpus.validation(), begin, end, number(config.batch.sequences),
                             number(config.batch.sequence_length),
                             number(config.train.evaluate_batches),
                             layout_of(config, corpus, corpus.validation_conversations()));
}

}  // namespace

SamplerOptions sampler_options(const job::Config& config, const PreparedCorpus& corpus) {
  SamplerOptions options{
      .seed = config.train.seed,
      .lanes = number(config.batch.lanes),
      .microbatches = number(config.batch.microbatches),
      .rows = number(config.batch.sequences),
      .sequence_length = number(config.batch.sequence_length),
      .parts = make_mixture(corpus.manifest().train_parts, job::corpus_weights(config.data)),
      .layout = layout_of(config, corpus, corpus.train_conversations()),
      .drawn = config.data.drawn};
  if (!options.drawn.empty()) options.names = names_of_parts(config, corpus.manifest(), options);
  return options;
}

Result<Stage> stage_after(const job::Config& config, const PreparedCorpus& corpus,
                          std::uint64_t batches) {
  SamplerOptions options = sampler_options(config, corpus);
  options.names = names_of_parts(config, corpus.manifest(), options);
  TESON_TRY(const auto sampler, Sampler::make(corpus.train(), options));
  return sampler.stage_after(batches);
}

Result<ValidationSet> validation_set(const job::Config& config, const PreparedCorpus& corpus) {
  return validation_between(config, corpus, 0, corpus.validation().size());
}

std::vector<Result<ValidationSet>> validation_parts(const job::Config& config,
                                                    const PreparedCorpus& corpus) {
  std::vector<Result<ValidationSet>> sets;
  std::uint64_t begin = 0;
  for (const std::uint64_t tokens : corpus.manifest().validation_parts) {
    sets.push_back(validation_between(config, corpus, begin, begin + tokens));
    begin += tokens;
  }
  return sets;
}

Result<TokenizerConfig> kept_tokenizer_config(const job::Config& config) {
  const std::filesystem::path path = job::run_dir(config) / tokenizer_config_file;
  if (!file_exists(path)) return TokenizerConfig();
  TESON_TRY(const std::string json, read_file(path));
  return TokenizerConfig::parse(json, path.string());
}

}  // namespace teson::data

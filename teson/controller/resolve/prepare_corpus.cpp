#include "teson/controller/resolve/prepare_corpus.h"

#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/url.h"
#include "teson/console/live_line.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/controller/resolve/corpus_report.h"
#include "teson/data/job_data.h"
#include "teson/data/python_helper.h"
#include "teson/hosts/limits.h"
#include "teson/job/corpus_parts.h"
#include "teson/job/downloads.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_folder.h"

namespace teson::controller {
namespace {

constexpr const char* date_file = "template_date";

// One live line on a terminal, else a plain line for each stage.
class StageLine {
 public:
  void show(const data::PrepareProgress& progress) {
    if (progress.stage == data::PrepareStage::reused ||
        progress.stage == data::PrepareStage::done) {
      reused_ = progress.stage == data::PrepareStage::reused;
      if (terminal_ && shown_) console::erase_line();
      return;
    }
    if (progress.stage == data::PrepareStage::damaged) {
      if (terminal_ && shown_) console::erase_line();
      console::tell_message(fmt::format("{}. That is done now", progress.damage));
      return;
    }
    const bool new_stage = !shown_ || progress.stage != stage_;
    stage_ = progress.stage;
    shown_ = true;
    std::string text = fmt::format("preparing the corpus: {}", to_string(progress.stage));
    if (progress.total > 0) text += fmt::format(" {}%", 100 * progress.done / progress.total);
    if (terminal_) {
      console::erase_line();
      console::tell(text);
    } else if (new_stage) {
      console::tell(text + "\n");
    }
  }

  /// Whether the corpus was found prepared.
  bool reused() const { return reused_; }

 private:
  bool terminal_ = console::LiveLine::is_terminal(STDERR_FILENO);
  bool shown_ = false;
  bool reused_ = false;
  data::PrepareStage stage_{};
};

// Whether the version of the prepared folder, if there is one, would ignore a key of the job.
bool needs_newer_rules(const job::Config& config) {
  if (!config.data.assistant_only_loss) return true;
  if (config.data.chat_template.empty() && config.data.document_masking != true) return false;
  const auto there = data::read_manifest(job::prepared_dir(config));
  return there && there->version == 1;
}

// The model is not built yet, so its head is known only by the names that transformers uses.
bool has_frozen_head(const job::Config& config) {
  if (config.model.vocabulary) return false;  // LoRA trains the head for new tokens
  const job::LoraSection& lora = config.lora;
  const auto is_head = [](const std::string& name) {
    return name.ends_with("head") || name.ends_with("embed_out");
  };
  return lora.rank > 0 && std::ranges::none_of(lora.modules_to_save, is_head) &&
         std::ranges::none_of(lora.target_modules, is_head);
}

// A model that does not stop at a token has probably never been trained to write it.
std::string frozen_head_warnings(const data::CorpusOptions& options,
                                 const data::PreparedCorpus& corpus) {
  if (!options.frozen_head) return "";
  const data::Tokenizer& tokenizer = corpus.tokenizer();
  auto known = options.tokenizer_config.stop_tokens(tokenizer);
  known.push_back(tokenizer.end_of_text());
  std::string text;
  for (const std::string& name : corpus.manifest().findings.stop_tokens) {
    const auto id = tokenizer.special(name);
    if (!id || contains(known, *id)) continue;
    text += fmt::format(
        "warning: answers end with '{}', which is not an EOS token of the base model. If it was "
        "never trained, LoRA cannot learn it with a frozen head, and the model will not stop; set "
        "lora.modules_to_save = [\"lm_head\"]\n",
        console::printable(name));
  }
  return text;
}

// Replaces URLs by local copies. Runs that share data.prepared must find the same files.
Result<void> download_sources(const job::Config& config, std::vector<std::string>& sources,
                              const std::stop_token& stop) {
  const std::filesystem::path folder = config.data.prepared.empty()
                                           ? job::run_dir(config) / job::downloads_folder
                                           : job::prepared_dir(config) / job::downloads_folder;
  data::PythonHelper helper("", stop);
  for (std::string& source : sources) {
    if (!is_url(source)) continue;
    const nlohmann::json request = {
        {"command", "storage"}, {"action", "download"}, {"folder", folder.string()}};
    TESON_TRY(const auto local, helper.call(request, source, {}));
    source = local.get<std::string>();
  }
  return {};
}

}  // namespace

Result<ReadyCorpus> prepare_corpus(const job::Config& config, const Pretrained& pretrained,
                                   bool verify, std::stop_token stop) {
  data::PrepareOptions options;
  options.verify = verify;
  options.corpus = {.json_field = config.data.text_field,
                    .version = config.data.version,
                    .validation = config.data.validation,
                    .ignore_fields = config.data.ignore_fields,
                    .keep_duplicates = config.data.keep_duplicates.value_or(false),
                    .parse_special_tokens = config.data.parse_special_tokens,
                    .tokenizer = pretrained.tokenizer,
                    .tokenizer_config = pretrained.tokenizer_config,
                    .python = config.model.python,
                    .assistant_only_loss = config.data.assistant_only_loss,
                    .frozen_head = pretrained.tokenizer && has_frozen_head(config)};
  if (!config.data.version && needs_newer_rules(config))
    options.corpus.version = data::newest_data_version;
  TESON_TRY(const auto parts, job::corpus_parts(config.data));
  for (const job::CorpusPart& part : parts)
    options.corpus.sources.push_back(part.name);
  TESON_TRY_VOID(download_sources(config, options.corpus.sources, stop));
  TESON_TRY_VOID(download_sources(config, options.corpus.validation, stop));
  options.folder = job::prepared_dir(config);
  options.validation_fraction = config.data.validation_fraction;
  options.vocabulary_size = static_cast<std::uint32_t>(config.data.vocabulary);
  // A folder that was named may be shared; one below a run that has begun holds its tokenizer.
  const bool has_begun = job::has_begun(job::RunPaths{job::run_dir(config)});
  options.replace = config.data.prepared.empty() && !has_begun;
  options.corpus.refuses_losses = !has_begun;
  // The run keeps the template's date too, since the corpus may be lost.
  const job::RunPaths run{job::run_dir(config)};
  const auto date = read_file(run.dir / date_file, options.corpus.date.size());
  if (date) options.corpus.date = *date;
  StageLine line;
  auto prepared = data::prepare(
      options, [&](const data::PrepareProgress& progress) { line.show(progress); }, stop);
  if (!prepared) {
    if (prepared.error().kind == ErrorKind::failed)
      prepared.error().message += hosts::memory_limit_advice();
    return fail(prepared.error());
  }
  if (!date && prepared->manifest().has_conversations() && file_exists(run.config()))
    TESON_TRY_VOID(write_file_atomic(run.dir / date_file, prepared->manifest().date));
  return ReadyCorpus{*prepared, frozen_head_warnings(options.corpus, *prepared) +
                                    describe_corpus(options, *prepared, !line.reused())};
}

Result<job::RunLength> check_corpus(const job::Config& config, const data::PreparedCorpus& corpus) {
  const auto& manifest = corpus.manifest();
  TESON_TRY_VOID(hosts::check_open_files(
      config.cluster.workers(), manifest.train.shards.size() + manifest.validation.shards.size()));
  if (const auto supported = job::require(config, job::Feature::conversations);
      !supported && corpus.train().masked())
    return fail(supported.error().in("data.corpus holds conversations"));
  TESON_TRY(const auto sampler,
            data::Sampler::make(corpus.train(), data::sampler_options(config, corpus)));
  if (sampler.first_step() > 0 && config.train.epochs) {
    return fail(ErrorKind::invalid,
                "train.epochs cannot count across a change of the data; give the whole length with "
                "--steps");
  }
  std::string text = describe_packing(sampler);
  if (config.train.evaluate_batches > 0) {
    TESON_TRY(const auto validation, data::validation_set(config, corpus));
    text += describe_too_long(validation.packing(), "validation");
  }
  TESON_TRY(const auto length,
            job::length_of_epochs(config, static_cast<std::int64_t>(sampler.samples())));
  return job::RunLength{length.steps, text + length.report};
}

Result<data::Sampler> row_sampler(const job::Config& config, const data::PreparedCorpus& corpus) {
  data::SamplerOptions options = data::sampler_options(config, corpus);
  options.lanes = options.microbatches = options.rows = 1;
  options.drawn.clear();
  return data::Sampler::make(corpus.train(), options);
}

}  // namespace teson::controller

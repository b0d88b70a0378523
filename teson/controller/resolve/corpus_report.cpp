#include "teson/controller/resolve/corpus_report.h"

#include <algorithm>

#include <fmt/format.h>

#include "teson/base/counted.h"
#include "teson/console/live_line.h"
#include "teson/console/terminal_text.h"
#include "teson/data/source_format.h"

namespace teson::controller {
namespace {

std::string skipped_files(const data::CorpusOptions& corpus) {
  data::SkippedFiles skipped;
  const auto sources = data::list_sources(corpus, &skipped);
  std::string text;
  if (sources && skipped.count > 0) {
    text += fmt::format("corpus: {} taken, {} skipped that {} no text by name, such as '{}'\n",
                        counted(sources->size(), "file"), skipped.count,
                        skipped.count == 1 ? "is" : "are", skipped.example);
  }
  if (const auto& others = skipped.other_splits; !others.empty()) {
    text += fmt::format(
        "corpus: {} of a test or validation split left out, such as '{}'; data.validation "
        "evaluates on such files\n",
        counted(others.size(), "file"), others.front());
  }
  return text;
}

std::string findings(const data::Findings& found) {
  std::string forms, warnings;
  for (const data::Findings::Note& note : found.notes) {
    const std::string text = console::printable(note.text), place = console::printable(note.place);
    if (note.warning) {
      const std::string more = note.count > 1 ? fmt::format(" and {} more", note.count - 1) : "";
      warnings += fmt::format("warning: {}{}: {}\n", place, more, text);
    } else {
      forms += fmt::format("found:  {} × {}\n", note.count, text);
    }
  }
  if (!found.chat_template.empty())
    forms += "chat:   the built-in template is used, and exported with the model\n";
  return forms + warnings;
}

std::string version_warning(const data::PreparedCorpus& corpus) {
  if (corpus.manifest().version == 2 && corpus.manifest().has_conversations()) {
    return "warning: this corpus keeps data.version = 2, whose loss masks are wrong for some chat "
           "templates (docs/formats/tokens.md); a new run with a new data.prepared does not\n";
  }
  if (corpus.manifest().version != 1 || !corpus.train().masked()) return "";
  return "warning: this corpus keeps data.version = 1, which cuts conversations between sequences "
         "and ignores the model's chat template; a new run with a "
         "new data.prepared does not\n";
}

}  // namespace

std::string describe_corpus(const data::PrepareOptions& options, const data::PreparedCorpus& corpus,
                            bool fresh) {
  const auto& manifest = corpus.manifest();
  std::string text = findings(manifest.findings) + version_warning(corpus);
  if (fresh) text += skipped_files(options.corpus);
  if (const auto count = manifest.counts.duplicates; fresh && count > 0) {
    text += fmt::format("corpus: {} left out, the same as an earlier one (data.keep_duplicates)\n",
                        counted(count, "document"));
  }
  if (const auto count = manifest.counts.empty; fresh && count > 0)
    text += fmt::format("corpus: {} left out\n", counted(count, "empty document"));
  if (!options.corpus.tokenizer && manifest.vocabulary < options.vocabulary_size) {
    text += fmt::format(
        "vocabulary: {} tokens, not the {} of data.vocabulary: the training text "
        "has nothing left to merge\n",
        manifest.vocabulary, options.vocabulary_size);
  }
  return text +
         fmt::format(
             "corpus: {} documents, {} training tokens, {} validation tokens, vocabulary {}\n"
             "        entropy of the training tokens' frequencies: {:.4f} nats a token\n",
             manifest.counts.documents,
             console::format_count(static_cast<double>(manifest.train.tokens)),
             console::format_count(static_cast<double>(manifest.validation.tokens)),
             manifest.vocabulary, manifest.train_entropy);
}

std::string describe_packing(const data::Sampler& sampler) {
  const data::PackingCounts counts = sampler.packing();
  if (counts.conversations == 0) return "";
  const auto slots =
      static_cast<double>(sampler.samples() * (sampler.options().sequence_length + 1));
  return fmt::format("packing: {} conversations in {} sequences, {:.1f} % padding, {} too long\n",
                     counts.conversations, sampler.samples(),
                     100 * static_cast<double>(counts.padding) / slots,
                     counts.truncated + counts.dropped) +
         describe_too_long(counts, "training");
}

std::string describe_too_long(const data::PackingCounts& counts, std::string_view split) {
  if (counts.truncated + counts.dropped == 0) return "";
  return fmt::format(
      "warning: {} of {} {} conversations do not fit a sequence: {} truncated, {} left out because "
      "no answer would remain; batch.sequence_length = {} fits all\n",
      counts.truncated + counts.dropped, counts.conversations, split, counts.truncated,
      counts.dropped, counts.longest - 1);
}

}  // namespace teson::controller

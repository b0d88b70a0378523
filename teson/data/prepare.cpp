#include "teson/data/prepare.h"

#include <algorithm>
#include <chrono>
#include <optional>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/check.h"
#include "teson/base/enum_name.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/data/folder_lock.h"
#include "teson/data/preparation.h"
#include "teson/data/prepared_files.h"
#include "teson/job/private_folder.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

/// For somebody who only looks into the folder; a job that uses it stays longer.
constexpr std::chrono::seconds patience{1};

/// Digests of everything but the sources that bears on the tokens written.
struct Settings {
  std::string digest;
  std::string earlier;  ///< as it was when special tokens could be chosen; the tokens are the same
  std::string chat;  ///< of the chat format, so that models with other templates can share a text

  bool made(const CorpusManifest& manifest) const {
    if (manifest.has_conversations() && manifest.chat_settings != chat) return false;
    return manifest.settings == digest || manifest.settings == earlier;
  }
};

/// The options that version 1 lacks; empty if all have their defaults.
std::string newer_options(const CorpusOptions& corpus) {
  if (corpus.validation.empty() && corpus.ignore_fields.empty() && !corpus.keep_duplicates &&
      !corpus.parse_special_tokens)
    return "";
  return fmt::format("{} {} {} {}", corpus.validation.size(), corpus.keep_duplicates,
                     corpus.parse_special_tokens, fmt::join(corpus.ignore_fields, "\n"));
}

std::string chat_digest(const CorpusOptions& corpus) {
  const Tokenizer tokenizer = corpus.tokenizer ? *corpus.tokenizer : Tokenizer::from_merges({});
  const auto format = corpus.tokenizer_config.chat_format(tokenizer, "");
  Sha256 digest;
  for (const char* part : {"templates", "named_tokens", "stop_tokens"})
    digest.update(format[part].dump());
  if (!corpus.assistant_only_loss) digest.update("all tokens");
  // Only the built-in template depends on it.
  if (corpus.version >= 3 && corpus.frozen_head && !corpus.tokenizer_config.has_chat_template())
    digest.update("frozen head");
  return digest.finish();
}

Settings settings_of(const PrepareOptions& options) {
  const CorpusOptions& corpus = options.corpus;
  const std::optional<Tokenizer>& tokenizer = corpus.tokenizer;
  const auto digest_of = [&](std::string_view specials) {
    Sha256 digest;
    digest.update(fmt::format(
        "teson corpus settings 1\n{}\n{}:{}\n1:{}\n{} {}\n{:a} {}\n", split_pattern,
        corpus.json_field.size(), corpus.json_field, document_separator, corpus.document_bytes_max,
        corpus.json_line_bytes_max, options.validation_fraction, options.shard_tokens_max));
    digest.update(tokenizer ? tokenizer->fingerprint()
                            : fmt::format("learn {} from {}\n{}", options.vocabulary_size,
                                          options.learn_bytes_max, specials));
    if (corpus.version != 1) {
      digest.update(fmt::format("\nversion {}\n{} {}", corpus.version.value(), corpus.end_of_text,
                                newer_options(corpus)));
    }
    return digest.finish();
  };
  return {digest_of(""), digest_of("13:<|endoftext|>\n"), chat_digest(corpus)};
}

/// That of the corpus in the folder if it is the one asked for, or else the newest.
int version_for(PrepareOptions options, const CorpusManifest& there) {
  CorpusOptions& corpus = options.corpus;
  if (corpus.tokenizer) corpus.end_of_text = corpus.tokenizer->end_of_text();
  for (int version = newer_options(corpus).empty() ? 1 : 2; version < newest_data_version;
       ++version) {
    corpus.version = version;
    if (settings_of(options).made(there) &&
        same_sources(there.sources, list_sources(corpus).value_or(std::vector<Source>())))
      return version;
  }
  return newest_data_version;
}

/// Fills in what the caller has left open, in part from the corpus that the folder holds.
Result<PrepareOptions> settle(PrepareOptions options, const std::stop_token& stop) {
  CorpusOptions& corpus = options.corpus;
  corpus.stop = stop;
  if (!options.tokenizer.empty()) {
    TESON_TRY(corpus.tokenizer, Tokenizer::load(options.tokenizer));
  }
  if (!corpus.validation.empty()) options.validation_fraction = 0;
  const auto there = read_manifest(options.folder);
  if (there && !there->date.empty()) corpus.date = there->date;
  if (!corpus.version) corpus.version = there ? version_for(options, *there) : newest_data_version;
  if (corpus.tokenizer && corpus.version == 1 && !corpus.tokenizer_config.empty()) {
    // Version 1 does not take the end-of-text token from the model's configuration.
    TESON_TRY(corpus.tokenizer, Tokenizer::parse(corpus.tokenizer->json(), "of the run"));
  }
  if (corpus.tokenizer) {
    corpus.end_of_text = corpus.tokenizer->end_of_text();
    corpus.vocabulary = static_cast<std::uint32_t>(corpus.tokenizer->vocabulary_size());
  }
  return options;
}

/// What the folder holds other than is asked for, for people.
std::string difference_of(const CorpusManifest& manifest, const PrepareOptions& options,
                          const std::vector<Source>& sources, const Settings& settings) {
  std::string text;
  const auto add = [&](const std::string& part) { text += (text.empty() ? "" : "; ") + part; };
  const auto& prepared = manifest.sources;
  const auto differs = [&](std::size_t i) {
    return i >= prepared.size() || i >= sources.size() ||
           prepared[i].source.path != sources[i].path;
  };
  const std::size_t count = std::max(prepared.size(), sources.size());
  std::size_t first = 0;
  while (first < count && !differs(first))
    ++first;
  if (first < count) {
    const auto named = [](const std::string& path) { return fmt::format("'{}'", path); };
    add(fmt::format(
        "it is made from {}, and {} asked for",
        first < prepared.size() ? named(prepared[first].source.path) : "fewer files",
        first < sources.size() ? named(sources[first].path) + " is" : "fewer files are"));
  } else if (!same_sources(prepared, sources)) {
    add("the files of the corpus have changed since");
  }
  if (manifest.settings == settings.digest && !settings.made(manifest)) {
    add("it was made with another chat template or other stop tokens, or with another "
        "data.assistant_only_loss");
  } else if (!settings.made(manifest)) {
    const bool other_size =
        !options.corpus.tokenizer && manifest.vocabulary != options.vocabulary_size;
    add(other_size ? fmt::format("its settings of [data] are others: a vocabulary of {} tokens, "
                                 "and {} are asked for",
                                 manifest.vocabulary, options.vocabulary_size)
                   : "its settings of [data] are others");
  }
  return text;
}

bool has_manifest(const fs::path& folder) {
  return file_exists(folder / manifest_file);
}

Result<void> verify(const PreparedCorpus& corpus, Stages& stages) {
  std::uint64_t bytes = 0;
  for (const auto* split : {&corpus.manifest().train, &corpus.manifest().validation}) {
    for (const ShardEntry& shard : split->shards)
      bytes += shard.bytes;
  }
  stages.begin(PrepareStage::verifying, bytes);
  const auto advance = [&](std::uint64_t read) { return stages.advance(read); };
  TESON_TRY_VOID(corpus.train().verify(advance));
  return corpus.validation().verify(advance);
}

/// The rules of an earlier version are gone, so its tokens are not compared with their sources.
Result<PreparedCorpus> open_earlier(const PrepareOptions& options, Stages& stages) {
  auto corpus = open_prepared(options.folder);
  if (corpus && !settings_of(options).made(corpus->manifest()))
    corpus = fail(ErrorKind::invalid, "'{}' holds another corpus", options.folder.string());
  if (corpus && options.verify) {
    if (const auto whole = verify(*corpus, stages); !whole) corpus = fail(whole.error());
  }
  if (corpus) stages.begin(PrepareStage::reused);
  if (corpus || corpus.error().kind != ErrorKind::invalid) return corpus;
  return fail(
      ErrorKind::invalid,
      "{}. Tokens of data.version {} cannot be made again: restore that folder, or continue "
      "in a new run whose train.init_from names this one",
      corpus.error().message, options.corpus.version.value_or(0));
}

/// What lies in a folder: the corpus that is asked for, whole; or something else.
struct Found {
  std::optional<PreparedCorpus> corpus;
  std::string damage;  ///< what is wrong with a corpus that is there
};

Result<Found> find_prepared(const PrepareOptions& options, const std::vector<Source>& sources,
                            const Settings& settings, Stages& stages) {
  if (!has_manifest(options.folder)) return Found{};
  auto corpus = open_prepared(options.folder);
  if (corpus &&
      (!settings.made(corpus->manifest()) || !same_sources(corpus->manifest().sources, sources)))
    return Found{};
  if (corpus && options.verify) {
    if (const auto whole = verify(*corpus, stages); !whole) corpus = fail(whole.error());
  }
  if (corpus) {
    stages.begin(PrepareStage::reused);
    return Found{std::move(*corpus), {}};
  }
  const Error& error = corpus.error();
  if (error.kind == ErrorKind::invalid) return Found{{}, error.message};
  // Another process replaces it.
  if (error.kind == ErrorKind::aborted && !stages.stop().stop_requested()) return Found{};
  // What cannot be read may be whole.
  return fail(error);
}

/// What others may need is made anew only from the same text with the same settings, which gives
/// the same tokens. `damage`: what is wrong with it, if anything.
Result<void> check_same_corpus(const PrepareOptions& options, const std::vector<Source>& sources,
                               const Settings& settings, const std::string& damage) {
  if (!has_manifest(options.folder)) return {};
  const std::string folder = options.folder.string();
  const auto manifest = read_manifest(options.folder);
  if (!manifest) {
    return fail(manifest.error().kind,
                fmt::format("{}. '{}' is not replaced, since other runs may need it and nothing "
                            "tells whose it is: remove it first, or name another folder "
                            "(data.prepared)",
                            manifest.error().message, folder));
  }
  const std::string difference = difference_of(*manifest, options, sources, settings);
  if (difference.empty()) return {};
  return fail(
      ErrorKind::invalid,
      fmt::format("'{}' holds another corpus, which other runs may need: {}. {}Name another folder "
                  "(data.prepared), or remove this one and what was trained from it",
                  folder, difference,
                  damage.empty() ? "" : fmt::format("It is damaged, too ({}). ", damage)));
}

/// An earlier release, or a run that had begun, may have prepared records that lose a part of their
/// meaning. So the sources of a corpus with unused fields are read once more, for their errors.
Result<void> refuse_losses(const PrepareOptions& options, const std::vector<Source>& sources,
                           const PreparedCorpus& corpus) {
  const auto names_unused_field = [](const Findings::Note& note) {
    return note.text.find("not used: ") != std::string::npos ||
           note.text.find("' is read, not ") != std::string::npos;
  };
  if (!options.corpus.refuses_losses ||
      std::ranges::none_of(corpus.manifest().findings.notes, names_unused_field))
    return {};
  const fs::path checked = options.folder / "checked";
  const std::string identity = corpus.manifest().settings + corpus.fingerprint();
  if (read_file(checked).value_or("") == identity) return {};
  Findings findings;
  TESON_TRY_VOID(read_documents(
      options.corpus, sources, [](std::string_view) { return Result<void>(); }, {}, &findings));
  (void)write_file_atomic(checked, identity);  // The folder may be read-only.
  return {};
}

}  // namespace

std::string_view to_string(PrepareStage stage) {
  return enum_name(stage);
}

Result<PreparedCorpus> prepare(const PrepareOptions& asked, const PrepareProgressFn& progress,
                               std::stop_token stop) {
  TESON_TRY(const PrepareOptions options, settle(asked, stop));
  Stages stages(progress, stop);
  if (options.corpus.version < newest_data_version) return open_earlier(options, stages);
  TESON_TRY(std::vector<Source> sources, list_sources(options.corpus));
  const Settings settings = settings_of(options);
  TESON_TRY(auto found, find_prepared(options, sources, settings, stages));
  if (found.corpus) {
    TESON_TRY_VOID(refuse_losses(options, sources, *found.corpus));
    return std::move(*found.corpus);
  }
  TESON_TRY_VOID(job::make_own_folder(options.folder));
  TESON_TRY(const FolderLock preparing,
            FolderLock::exclusive(options.folder / prepare_lock_file, stop,
                                  [&] { stages.begin(PrepareStage::waiting); }));
  TESON_TRY(found, find_prepared(options, sources, settings, stages));
  if (found.corpus) return std::move(*found.corpus);  // another process was quicker
  if (!options.replace) TESON_TRY_VOID(check_same_corpus(options, sources, settings, found.damage));
  {
    auto alone = FolderLock::exclusive_within(options.folder / use_lock_file, patience, stop);
    if (!alone && alone.error().kind == ErrorKind::timed_out) {
      return fail(ErrorKind::failed,
                  fmt::format("'{}' {}, and a living job uses it; end that job or choose another "
                              "folder (data.prepared)",
                              options.folder.string(),
                              found.damage.empty() ? "holds a corpus of other settings or sources"
                                                   : "is damaged (" + found.damage + ")"));
    }
    if (!alone) return fail(alone.error());
    if (!found.damage.empty())
      stages.report({.stage = PrepareStage::damaged, .damage = found.damage});
    TESON_TRY_VOID(
        Preparation(options, stages, std::move(sources), settings.digest, settings.chat).run());
  }
  stages.begin(PrepareStage::done);
  return open_prepared(options.folder);
}

}  // namespace teson::data

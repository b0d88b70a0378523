#include <algorithm>
#include <memory>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/hash.h"
#include "teson/base/utf8.h"
#include "teson/console/terminal_text.h"
#include "teson/data/builtin.h"
#include "teson/data/chatml.h"
#include "teson/data/corpus.h"
#include "teson/data/dataset_folder.h"
#include "teson/data/json_lines_reader.h"
#include "teson/data/marked_text.h"
#include "teson/data/ordered_work.h"
#include "teson/data/record_reader.h"
#include "teson/data/seen_documents.h"
#include "teson/data/source_format.h"
#include "teson/data/text_reader.h"
#include "teson/data/token_file.h"

namespace teson::data {
namespace {

/// The end of the first piece of `text`, which is longer than `bytes_max`: behind a line end, else
/// between two characters.
std::size_t cut_at(std::string_view text, std::size_t bytes_max) {
  const std::size_t line_end = text.rfind('\n', bytes_max - 1);
  if (line_end != std::string_view::npos) return line_end + 1;
  return character_boundary(text, bytes_max);
}

class DocumentReader {
 public:
  DocumentReader(const CorpusOptions& options, const TakeDocument& take, Findings& findings,
                 RecordPlace& record)
      : options_(options),
        take_(take),
        findings_(findings),
        record_(record),
        tokenizer_(options.tokenizer ? *options.tokenizer : Tokenizer::from_merges({}, turn_names)),
        records_(options, tokenizer_, findings) {}

  Result<std::string> read(const Source& source) {
    place_ = fmt::format("'{}'", console::printable(source.path));
    is_validation_ = !options_.validation.empty() && source.part >= options_.sources.size();
    TESON_TRY(const SourceKind kind, recognise(source, options_));
    if (source.path == builtin_tiny) return read_builtin();
    if (!is_validation_ && is_named_as_held_out(source))
      warn(
          "a file that is named like a test or validation split is trained on; data.validation "
          "would hold it out");
    if (kind == SourceKind::tokens) {
      counts_.source_bytes += source.bytes;
      return read_token_file(source.path, options_, [&](std::string_view tokens) {
        findings_.add({"tokenized documents", place_});
        ++record_.number;
        return emit_whole(tokens);
      });
    }
    if (kind == SourceKind::json_lines && options_.ignore_fields.empty())
      return read_json_lines(source);
    if (kind != SourceKind::text) return read_records(source, kind, 1);
    findings_.add({"plain text files", place_});
    record_ = {1, record_.source, RecordPlace::Unit::text_line};
    TESON_TRY(TextReader reader, TextReader::open(source.path, true));
    TESON_TRY_VOID(read_plain(reader));
    counts_.source_bytes += reader.bytes_read();
    return reader.sha256();
  }

  /// Records without the named field are recognised by their content, which must not hide a typo.
  Result<void> check_field() const {
    const std::string& field = options_.json_field;
    if (has_seen_field_ || !has_read_records_ || is_usual_field(field)) return {};
    return fail(ErrorKind::invalid,
                fmt::format("expected a member '{}' (data.text_field), but no record has one, as "
                            "in {}; correct the name, or leave the key out",
                            field, place_));
  }

  const CorpusCounts& counts() const { return counts_; }

 private:
  Result<std::string> read_builtin() {
    Sha256 digest;
    TESON_TRY_VOID(builtin_documents([&](std::string_view text) {
      digest.update(text);
      counts_.source_bytes += text.size();
      ++record_.number;
      return emit(text);
    }));
    return digest.finish();
  }

  Result<void> read_plain(TextReader& reader) {
    std::string pending;
    std::size_t searched = 0;  // no separator begins before this
    bool any = false;
    while (true) {
      TESON_TRY(const std::string_view piece, reader.next());
      if (piece.empty()) break;
      if (!any && looks_structured(piece))
        warn(
            "a file that looks like structured data is learned as raw text; if it holds records, "
            "save them as JSON Lines, CSV or Parquet");
      any = true;
      pending += piece;
      TESON_TRY_VOID(emit_documents(pending, searched));
    }
    if (any && pending.empty()) return {};
    if (pending.size() > options_.document_bytes_max) return emit_in_pieces(pending);
    return emit(pending);
  }

  /// Hands on what is certain, whatever comes after `pending`; keeps the rest.
  Result<void> emit_documents(std::string& pending, std::size_t& searched) {
    std::size_t begin = 0;
    while (true) {
      const std::string_view rest = std::string_view(pending).substr(begin);
      const std::size_t found = rest.find(document_separator, searched);
      if (found <= options_.document_bytes_max) {  // npos is larger
        TESON_TRY_VOID(emit(rest.substr(0, found)));
        begin += found + 1;
      } else if (rest.size() > options_.document_bytes_max + 1) {
        const std::size_t cut = cut_at(rest, options_.document_bytes_max);
        ++counts_.cut;
        TESON_TRY_VOID(emit(rest.substr(0, cut)));
        begin += cut;
      } else {
        searched = rest.size();
        pending.erase(0, begin);
        return {};
      }
      searched = 0;
    }
  }

  // Text records are read here, until the first line that is something else.
  Result<std::string> read_json_lines(const Source& source) {
    if (!work_) work_ = std::make_unique<OrderedWork>(options_.threads);
    TESON_TRY(TextReader reader, TextReader::open(source.path, false));
    std::uint64_t records = 0;
    TESON_TRY(const auto other, read_text_lines(reader, source.path, options_, *work_,
                                                [&](std::string_view text, std::uint64_t line) {
                                                  ++records;
                                                  record_ = {line, record_.source,
                                                             RecordPlace::Unit::line};
                                                  return emit_in_pieces(text);
                                                }));
    if (records > 0) {
      has_seen_field_ = true;
      findings_.add(
          {fmt::format("text in '{}'", lower_case(options_.json_field)), place_, records});
    }
    if (other) return read_records(source, SourceKind::json_lines, *other);
    counts_.source_bytes += reader.bytes_read();
    return reader.sha256();
  }

  Result<std::string> read_records(const Source& source, SourceKind kind,
                                   std::uint64_t first_line) {
    has_read_records_ = true;
    TESON_TRY(const bool has_field,
              records_.read(source, kind, first_line, record_, [&](std::string_view document) {
                if (is_marked_text(document)) return emit_whole(document);
                std::string text(document);
                normalise_line_ends(text);
                return emit_in_pieces(text);
              }));
    has_seen_field_ = has_seen_field_ || has_field;
    counts_.source_bytes += source.bytes;
    return sha256_of_file(source.path, options_.stop);
  }

  void warn(std::string text) { findings_.add({std::move(text), place_, 1, true}); }

  Result<void> emit_in_pieces(std::string_view text) {
    if (text.starts_with("{\"") || text.starts_with("[{\""))
      warn("a text that looks like JSON is learned as it is; if it holds records, parse it first");
    while (text.size() > options_.document_bytes_max) {
      const std::size_t cut = cut_at(text, options_.document_bytes_max);
      ++counts_.cut;
      TESON_TRY_VOID(emit(text.substr(0, cut)));
      text.remove_prefix(cut);
    }
    return emit(text);
  }

  Result<void> emit(std::string_view text) {
    if (!options_.parse_special_tokens) {
      warn_of_special_tokens(text);
      return emit_stripped(text);
    }
    for (std::size_t end = 0; (end = text.find(end_of_text_name)) != std::string_view::npos;) {
      TESON_TRY_VOID(emit_stripped(text.substr(0, end)));
      text.remove_prefix(end + end_of_text_name.size());
    }
    return emit_stripped(text);
  }

  void warn_of_special_tokens(std::string_view text) {
    const bool has_end = contains(text, end_of_text_name);
    const std::string_view name = has_end ? end_of_text_name : tokenizer_.find_special(text);
    if (!name.empty()) {
      warn(
          fmt::format("'{}' is learned as ordinary text; to read such names as special tokens, set "
                      "data.parse_special_tokens = true",
                      name));
    } else if (contains(text, turn_names[0])) {
      warn(
          "ChatML is learned as ordinary text; give the messages themselves, so that the model's "
          "chat template is applied");
    }
  }

  Result<void> emit_stripped(std::string_view text) {
    const std::string_view stripped = strip(text);
    const std::size_t blank = stripped.empty() ? 0 : text.find(stripped.front());
    pass_lines(text.substr(0, blank));
    if (stripped.empty()) {
      ++counts_.empty;
    } else {
      TESON_TRY_VOID(emit_whole(stripped));
    }
    pass_lines(text.substr(blank));
    return {};
  }

  void pass_lines(std::string_view text) {
    if (record_.unit == RecordPlace::Unit::text_line)
      record_.number += static_cast<std::uint64_t>(std::ranges::count(text, '\n'));
  }

  Result<void> emit_whole(std::string_view text) {
    const DocumentHash hash = hash_document(text);
    const bool compares = !options_.keep_duplicates || !options_.validation.empty();
    if (is_validation_) {
      if (seen_.contains(hash)) warn("a validation document is also in the training data");
    } else if (compares && !seen_.insert(hash) && !options_.keep_duplicates) {
      ++counts_.duplicates;
      return {};
    }
    ++counts_.documents;
    counts_.bytes += text.size();
    return take_(text);
  }

  const CorpusOptions& options_;
  const TakeDocument& take_;
  CorpusCounts counts_;
  Findings& findings_;
  RecordPlace& record_;  ///< that is being read
  Tokenizer tokenizer_;  ///< if one is to be learned, a stand-in with its special tokens
  RecordReader records_;
  SeenDocuments seen_;
  std::string place_;  ///< the source that is being read
  bool is_validation_ = false;
  bool has_seen_field_ = false, has_read_records_ = false;
  std::unique_ptr<OrderedWork> work_;  ///< what uses the members above ends first
};

}  // namespace

Result<CorpusCounts> read_documents(const CorpusOptions& options,
                                    const std::vector<Source>& sources, const TakeDocument& take,
                                    const SourceDone& done, Findings* findings,
                                    RecordPlace* place) {
  Findings found;
  RecordPlace unwanted;
  RecordPlace& record = place != nullptr ? *place : unwanted;
  DocumentReader reader(options, take, found, record);
  for (const Source& source : sources) {
    record = {.source = static_cast<std::uint32_t>(&source - sources.data())};
    TESON_TRY(const std::string sha256, reader.read(source));
    if (done) done(source, sha256);
  }
  TESON_TRY_VOID(reader.check_field());
  if (reader.counts().documents == 0) {
    for (const Findings::Note& note : found.notes) {
      if (note.warning)
        return fail(ErrorKind::invalid,
                    fmt::format("there is nothing to learn: {}: {}", note.place, note.text));
    }
    return fail(
        ErrorKind::invalid,
        fmt::format("the corpus is empty: no text in {} files of {} bytes together (first: '{}')",
                    sources.size(), reader.counts().source_bytes,
                    sources.empty() ? "" : sources[0].path));
  }
  if (findings != nullptr) *findings = std::move(found);
  return reader.counts();
}

}  // namespace teson::data

#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <stop_token>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/bpe.h"
#include "teson/data/findings.h"
#include "teson/data/tokenizer_config.h"

namespace teson::data {

/// The data.version of new runs.
inline constexpr int newest_data_version = 3;

/// What is read, and how it falls apart into documents.
struct CorpusOptions {
  /// Files, patterns of them as in a shell ("a/*.txt"), folders (searched recursively: see
  /// choose_data_files), or "builtin:tiny".
  std::vector<std::string> sources;
  /// The member of a JSON line that holds the text, or the messages of a conversation.
  std::string json_field = "text";
  /// A longer document is cut into several: at the last line end before the bound, else between two
  /// characters.
  std::size_t document_bytes_max = 1 << 20;
  /// Bound of one JSON line; a longer one is refused, since it cannot be read in pieces.
  std::size_t json_line_bytes_max = 64 << 20;
  /// Of the tokenizer, for files of tokens: the token between documents, and the number of tokens.
  /// 0: such files are refused.
  std::uint32_t end_of_text = 0, vocabulary = 0;
  /// Threads that prepare the corpus; 0: one a core. Their number does not change the result.
  std::size_t threads = 0;

  /// That of the folder (docs/formats/tokens.md). One of an earlier version is opened as it is,
  /// and cannot be made again. Unset: the newest, unless the folder holds this corpus already.
  std::optional<int> version;
  /// Sources of the validation split. Their Source::part continues after those of `sources`.
  std::vector<std::string> validation;
  std::vector<std::string> ignore_fields;
  bool keep_duplicates = false;
  bool parse_special_tokens = false;   ///< their names in the data become these tokens
  std::optional<Tokenizer> tokenizer;  ///< unset: one is learned
  TokenizerConfig tokenizer_config;
  std::string date = today();  ///< for chat templates that ask for it
  std::string python;          ///< see PythonHelper
  std::stop_token stop;

  bool assistant_only_loss = true;  ///< false: every token of a conversation is a target
  bool frozen_head = false;         ///< the model cannot learn to write a token that is new to it
  /// A record that would lose part of its meaning is an error. A run that has begun with such
  /// records only gets a warning, so that its tokens can be made again.
  bool refuses_losses = true;
};

/// Ends a document inside a plain text file.
inline constexpr char document_separator = '\f';

/// The name of the corpus that the program makes itself.
inline constexpr std::string_view builtin_tiny = "builtin:tiny";

/// One file of a corpus. The builtin corpus is a source with the path "builtin:tiny", its version
/// as size and no time.
struct Source {
  std::string path;  ///< absolute
  std::uint64_t bytes = 0;
  std::int64_t modified_ns = 0;
  std::uint32_t part = 0;  ///< which of CorpusOptions::sources it belongs to
  bool operator==(const Source&) const = default;
};

enum class SourceKind : std::uint8_t { text, json_lines, tokens, json, csv, parquet, arrow };

/// Files in corpus folders that are not taken for text, by their names.
struct SkippedFiles {
  std::uint64_t count = 0;
  std::string example;                    ///< the path of one of them
  std::vector<std::string> other_splits;  ///< test and validation files; not in `count`
};

/// The files behind the options, in the order they are read: sources as given, inside a folder by
/// path, byte by byte; each once. Errors (invalid): no source given, missing, neither file nor
/// folder, a folder without any text file, a pattern that fits nothing. Hidden files and folders
/// inside a folder are passed over, all others that are no text by name counted in `skipped`.
Result<std::vector<Source>> list_sources(const CorpusOptions& options,
                                         SkippedFiles* skipped = nullptr);

struct CorpusCounts {
  std::uint64_t documents = 0;     ///< handed on
  std::uint64_t bytes = 0;         ///< of those
  std::uint64_t empty = 0;         ///< nothing left after stripping
  std::uint64_t duplicates = 0;    ///< equal to an earlier document, byte for byte
  std::uint64_t cut = 0;           ///< cuts made in documents longer than document_bytes_max
  std::uint64_t source_bytes = 0;  ///< read from files
  bool operator==(const CorpusCounts&) const = default;
};

/// Takes one document: valid UTF-8, line ends "\n", no byte order mark, no white space at either
/// end, never empty. Or a conversation: see marked_text.h. From
/// a file of tokens: these, 4 bytes each, in the machine's order. The view is valid during the
/// call. An error stops the reading and is returned as it is.
using TakeDocument = std::function<Result<void>(std::string_view text)>;

/// Where a document lies in the sources.
struct RecordPlace {
  /// `text_line`: of plain text, whose later lines follow in the document.
  enum class Unit : std::uint32_t { line, row, record, text_line };  // NOLINT(*-enum-size)
  std::uint64_t number = 0;                                          ///< counted from 1
  std::uint32_t source = 0;  ///< its index among the sources
  Unit unit = Unit::record;
};

/// Takes a source after its last document, with the SHA-256 of its bytes as read (hexadecimal).
using SourceDone = std::function<void(const Source& source, const std::string& sha256)>;

/// Reads the sources in order; documents equal to an earlier one are dropped (SeenDocuments).
/// Memory: a few document_bytes_max, or json_line_bytes_max a thread, plus about 20 bytes a
/// document, however large files and lines are. Errors (invalid, naming the file): a NUL byte (not
/// a text file), bytes that are not UTF-8 (with the offset), a bad JSON line, one without the text
/// field or too long (with the line number), an archive that is damaged or cut short, a token
/// outside the vocabulary. A corpus without any document is `invalid` too. Errors (failed): the
/// file cannot be opened or read. During each call of `take`, `place` is that document's.
Result<CorpusCounts> read_documents(const CorpusOptions& options,
                                    const std::vector<Source>& sources, const TakeDocument& take,
                                    const SourceDone& done = {}, Findings* findings = nullptr,
                                    RecordPlace* place = nullptr);

/// The digest that decides about the split and about equality: two independent 64-bit hashes of the
/// text.
struct DocumentHash {
  std::uint64_t split = 0;  ///< uniform; compared with the split's threshold
  std::uint64_t other = 0;
  bool operator==(const DocumentHash&) const = default;
};
DocumentHash hash_document(std::string_view text);

/// A document belongs to the validation split if its hash lies below the threshold: the answer
/// depends on nothing but its text and the threshold.
struct SplitRule {
  std::uint64_t threshold = 0;
  bool is_validation(DocumentHash hash) const { return hash.split < threshold; }
};

struct DocumentSize {
  DocumentHash hash;
  std::uint64_t bytes = 0;
};

/// The threshold is fraction · 2^64. If this leaves validation with less than half of fraction ·
/// (all bytes), as it may with few documents, it is raised over the next smallest hashes until
/// validation has that much; the document with the largest hash always stays in training. So with
/// two documents or more neither split is empty, unless the fraction is 0: then there is no
/// validation. 0 <= fraction <= 0.5.
SplitRule split_rule(std::vector<DocumentSize> documents, double fraction);

/// Where to cut a corpus of a single document, which no hash can split: [0, cut) trains, the rest
/// validates. The last line end that leaves at least `fraction` of the bytes behind it, else the
/// last such boundary between two characters.
std::size_t split_point(std::string_view text, double fraction);

}  // namespace teson::data

#pragma once

#include <filesystem>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/data/corpus.h"

namespace teson::data {

/// With ASCII letters in lower case.
std::string lower_case(std::string_view text);

/// In lower case and without .gz or .zst: ".json" for "A.JSON.gz".
std::string extension_of(const std::filesystem::path& path);

/// Whether this is "text", or a usual name for the list of messages.
bool is_usual_field(std::string_view name);
/// Whether records hold messages, or the answer of a pair, in a field of this name.
bool is_conversation_field(std::string_view name);

/// What a file holds, judged by its first bytes after decompression; the extension decides only
/// where they leave a doubt. `invalid` for what is known to be no data, such as a Git LFS pointer.
Result<SourceKind> recognise(const Source& source, const CorpusOptions& options);

/// Whether the beginning of a JSON or CSV file names a field that documents are taken from.
bool names_a_document_field(const Source& source, const CorpusOptions& options);

/// Whether a document that is about to be learned as text looks like JSON, XML, YAML or CSV.
bool looks_structured(std::string_view text);

}  // namespace teson::data

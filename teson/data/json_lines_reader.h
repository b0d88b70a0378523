#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/data/corpus.h"
#include "teson/data/ordered_work.h"
#include "teson/data/text_reader.h"

namespace teson::data {

using TakeLine = std::function<Result<void>(std::string_view text, std::uint64_t line)>;

/// Parses JSON Lines on the threads of `work`, and hands on their texts in order. Stops at the
/// first line that is no plain text record, and returns its number; in version 1 such a line is a
/// conversation or an error. After an error, `work` may only be destroyed.
Result<std::optional<std::uint64_t>> read_text_lines(TextReader& reader, const std::string& path,
                                                     const CorpusOptions& options,
                                                     OrderedWork& work, const TakeLine& take);

}  // namespace teson::data

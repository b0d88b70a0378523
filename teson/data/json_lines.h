#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::data {

/// The document of one JSON line: the member `field` of the object, a text, or the messages of a
/// conversation (see conversation.h), each with a `role` and its `content`. `invalid` otherwise,
/// with the reason alone: the caller knows file and line.
Result<std::string> document_of_json_line(std::string_view line, const std::string& field);

/// The text in `field` of a line that is a plain text record, which needs no Python. Nothing for
/// any other record: see RecordReader. `invalid` for a line that is nested too deep.
Result<std::optional<std::string>> text_of_json_line(std::string_view line,
                                                     const std::string& field, int version);

}  // namespace teson::data

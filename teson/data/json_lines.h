#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::data {

/// The text in `field` of a line that is a plain text record, which needs no Python. Nothing for
/// any other record: see RecordReader. `invalid` for a line that is nested too deep.
Result<std::optional<std::string>> text_of_json_line(std::string_view line,
                                                     const std::string& field);

}  // namespace teson::data

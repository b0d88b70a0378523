#pragma once

#include <string>

#include "teson/data/batch.h"
#include "teson/data/bpe.h"

namespace teson::data {

// A batch of one row, as `teson prepare --show` prints it.

/// Its text, with the targets of the loss in ⟦⟧ and special tokens in ‹›. A rule stands wherever
/// attention stops. Safe for a terminal.
std::string sample_text(const Batch& row, const Tokenizer& tokenizer);

/// A line of JSON with `input_ids`, `labels` and `position_ids`, as transformers takes them.
std::string sample_json(const Batch& row);

}  // namespace teson::data

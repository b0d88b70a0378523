#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/weights/model_source.h"

/// Checks a base model's weights, and extends them by new tokens.
namespace teson::weights {

/// A digest of all floating-point values. It does not depend on the files that hold them.
Result<std::string> digest_of_values(const ModelSource& source, const std::stop_token& stop = {});

/// `invalid`, naming the tensor, if one holds a NaN or a matrix holds an infinity. Models of more
/// than 4 billion parameters are not read: that would idle a cluster for minutes.
Result<void> check_finite(const ModelSource& source, const std::stop_token& stop);

/// The vocabulary that the model's configuration states.
std::optional<std::int64_t> embedding_rows(const ModelSource& source);

/// The built-in model's weights for a vocabulary of at least `tokens`. New rows of the embedding
/// and of the head are the mean of the old ones, as in transformers (Hewitt, 2021).
std::unique_ptr<ModelSource> with_vocabulary(std::unique_ptr<ModelSource> source,
                                             std::int64_t tokens);

}  // namespace teson::weights

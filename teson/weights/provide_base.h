#pragma once

#include <filesystem>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::weights {

/// Whether train.init_from may have to be downloaded or converted before it can be read: a URL, a
/// file, or a distributed checkpoint of PyTorch's.
bool needs_providing(const job::Config& config);

/// Does that, unless it is done, and returns job::base_model_dir.
Result<std::filesystem::path> provide_base_model(const job::Config& config,
                                                 const std::stop_token& stop);

/// Adds the forms of train.init_from that work to an `invalid` error.
Error with_base_model_forms(Error error);

}  // namespace teson::weights

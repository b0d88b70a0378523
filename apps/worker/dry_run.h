#pragma once

#include <string>

#include "teson/base/error.h"

namespace teson::apps {

/// For `teson plan`: prints as JSON the memory of a pass, for each kind of activation checkpointing
/// and sharding. `folder` holds an exported Python model, or is empty for the built-in one.
Result<void> print_dry_run(const std::string& config_text, const std::string& folder);

/// For `make check-cuda`: prints every operator that the built-in models call on a GPU.
Result<void> print_operators();

}  // namespace teson::apps

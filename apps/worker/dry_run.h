#pragma once

#include <string>

namespace teson::apps {

/// For `teson plan`: prints as JSON the memory of a pass, for each kind of activation
/// checkpointing and sharding. Returns the exit status.
/// `folder` holds an exported Python model; if it is empty, the model is the built-in one.
int run_dry_run(const std::string& config_text, const std::string& folder);

/// For `make check-cuda`: prints every operator that the built-in models call on a GPU.
int run_operators();

}  // namespace teson::apps

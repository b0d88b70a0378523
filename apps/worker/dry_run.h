#pragma once

#include <string>

namespace teson::apps {

/// For `teson plan`: prints as JSON the GPU memory of a pass, for each kind of activation
/// checkpointing and sharding. Returns the exit status.
int run_dry_run(const std::string& config_text);

/// For `make check-cuda`: prints every operator that the built-in models call on a GPU.
int run_operators();

}  // namespace teson::apps

#pragma once

#include <filesystem>
#include <stop_token>
#include <string>

#include "teson/base/error.h"

namespace teson::cluster {

/// Whether this is NAME or OWNER/NAME, and no path here. What lies in an existing folder is a path
/// even if it is missing, so that a mistyped "runs/NAME" is not looked for on the Hub.
bool is_hub_name(const std::string& name);

/// Whether a revision is a full commit hash rather than a branch or tag.
bool is_commit(const std::string& revision);

struct HubRequest {
  std::string name;
  std::string revision;  ///< empty: the main branch
  bool weights = false;  ///< the safetensors, instead of the configuration and the tokenizer
  std::string python;    ///< see data::PythonHelper
};

/// Brings the files into the cache of `huggingface_hub`, with progress on standard error. Returns
/// their folder, whose name is the commit.
Result<std::filesystem::path> download(const HubRequest& request, const std::stop_token& stop);

}  // namespace teson::cluster

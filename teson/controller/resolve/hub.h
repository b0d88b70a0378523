#pragma once

#include <filesystem>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::controller {

/// Whether this is NAME or OWNER/NAME, and no path here. What lies in an existing folder is a path
/// even if it is missing, so that a mistyped "runs/NAME" is not looked for on the Hub.
bool is_hub_name(const std::string& name);

struct HubRequest {
  std::string name;
  std::string revision;  ///< empty: the main branch
  bool weights = false;  ///< the safetensors, instead of the configuration and the tokenizer
  std::string python;    ///< see data::PythonHelper
};

/// Brings the files into the cache of `huggingface_hub`, with progress on standard error. Returns
/// their folder, whose name is the commit.
Result<std::filesystem::path> download(const HubRequest& request, const std::stop_token& stop);

/// A key that holds a path or a Hub name, with the key of its revision.
struct HubReference {
  const char* key;
  std::string& name;
  std::string& revision;

  /// Afterwards, Hub names and only they have a revision. The arguments are the run's record.
  void settle(const std::string& name_before, const std::string& revision_before) const;
  /// The folder or file. A Hub name is downloaded, and its revision becomes a commit.
  Result<std::filesystem::path> locate(const std::string& python, const std::stop_token& stop,
                                       bool weights = false) const;
};

inline HubReference base_reference(job::Config& config) {
  return {"train.init_from", config.train.init_from, config.train.init_revision};
}

inline HubReference tokenizer_reference(job::Config& config) {
  return {"data.tokenizer", config.data.tokenizer, config.data.tokenizer_revision};
}

}  // namespace teson::controller

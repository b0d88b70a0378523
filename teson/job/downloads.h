#pragma once

#include <filesystem>
#include <string>

#include "teson/base/hash.h"
#include "teson/job/config.h"

namespace teson::job {

/// The folder within a run's that holds what was downloaded or converted for it.
inline constexpr const char* downloads_folder = "downloads";

/// Where train.init_from is put if workers cannot read it as it is.
inline std::filesystem::path provided_base_model(const Config& config) {
  return run_dir(config) / downloads_folder /
         ("model-" + std::to_string(hash64(std::string_view(config.train.init_from))));
}

}  // namespace teson::job

#pragma once

#include <optional>
#include <string>

#include "teson/job/config.h"

namespace teson::controller {

/// Names the first path that preparing the corpus needs and this host lacks, with its key:
/// "'/scratch/books' (data.corpus)". An empty folder counts too, since it may be a mount point.
std::optional<std::string> unseen_data(const job::Config& config);

}  // namespace teson::controller

#pragma once

#include <vector>

#include "teson/data/corpus.h"

namespace teson::data {

/// Chooses among all `files` below `folder` those that hold documents, in the same order.
///
/// A downloaded data set also holds a README, metadata and perhaps other splits. These are left out
/// and counted in `skipped`. Splits are told by the words in their paths, as `datasets` does it.
/// For `validation`, the validation split is chosen, or else the test split.
std::vector<Source> choose_data_files(const std::filesystem::path& folder,
                                      std::vector<Source> files, const CorpusOptions& options,
                                      bool validation, SkippedFiles& skipped);

/// Whether the name of the file is that of a validation or test split.
bool is_named_as_held_out(const Source& file);

}  // namespace teson::data

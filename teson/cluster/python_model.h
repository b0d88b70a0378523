#pragma once

#include <filesystem>
#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/data/prepare.h"
#include "teson/job/config.h"
#include "teson/weights/exported_model.h"

namespace teson::cluster {

/// Gives `config` what prepare_python_model settled for the resumed run (`before`), wherever the
/// user has left the choice open.
Result<void> keep_python_choices(job::Config& config, const std::optional<job::Config>& before);

/// Builds a Python model once in a child process, exports it into job::model_dir if the compiler
/// can serve, and prints the route. Settles train.route and what else follows from the model and
/// its data. Device and dtype must be settled. `corpus` is null if Python makes the batches.
///
/// Does nothing for other models, and for a job that asks for no route and needs nothing settled.
Result<void> prepare_python_model(job::Config& config, const data::PreparedCorpus* corpus,
                                  const std::stop_token& stop);

/// The same export without weights and without a run, into an existing `folder`: for a plan.
Result<weights::ExportedModel> describe_python_model(const job::Config& config,
                                                     const std::filesystem::path& folder,
                                                     const std::stop_token& stop = {});

}  // namespace teson::cluster

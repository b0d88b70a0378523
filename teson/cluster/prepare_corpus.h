#pragma once

#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/cluster/pretrained.h"
#include "teson/data/prepare.h"
#include "teson/job/config.h"

namespace teson::cluster {

struct ReadyCorpus {
  data::PreparedCorpus corpus;  ///< holds the folder's lock; workers open it on their own
  std::string report;           ///< a few lines about it for people
};

/// Prepares the corpus of a `config` that has one, or finds it prepared, with progress on
/// standard error. `verify`: one that is found is read in full, for its checksums.
Result<ReadyCorpus> prepare_corpus(const job::Config& config, const Pretrained& pretrained,
                                   bool verify, std::stop_token stop);

/// Refuses a corpus that the job cannot train on, which is better said here than by every worker.
/// Sets data.version, and train.steps from train.epochs. Returns more lines for people.
Result<std::string> fit_job_to_corpus(job::Config& config, const data::PreparedCorpus& corpus);

/// Sets train.steps from train.epochs, if that is given. Returns a line for people, or nothing.
Result<std::string> fit_steps_to_epochs(job::Config& config, std::int64_t samples_per_epoch);

}  // namespace teson::cluster

#pragma once

#include <string>

#include "teson/data/prepare.h"
#include "teson/data/sampler.h"

namespace teson::controller {

// Lines that tell the user what became of the data.

/// What the files held, what was left out, and the warnings. `fresh`: it was just prepared.
std::string describe_corpus(const data::PrepareOptions& options, const data::PreparedCorpus& corpus,
                            bool fresh);

/// Empty if there are no conversations.
std::string describe_packing(const data::Sampler& sampler);

/// Empty if all conversations of the split fit a sequence.
std::string describe_too_long(const data::PackingCounts& counts, std::string_view split);

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/batch.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"

namespace teson::engine {

/// A seeded microbatch of the job's size, with packed documents if data.document_masking is set.
data::Batch random_batch(const job::Config& config, std::size_t vocabulary);

/// How an engine's first pass compares with a reference.
struct GradientCheck {
  double error = 0;  ///< the largest relative L2 error of the loss or of a parameter's gradient
  bool is_deterministic = false;  ///< a second pass has the same bits
};

/// Both are new engines of the same model, on any devices.
Result<GradientCheck> check_gradients(train::Engine& engine, train::Engine& reference,
                                      const data::Batch& batch);

}  // namespace teson::engine

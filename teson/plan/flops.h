#pragma once

#include <cstdint>
#include <string_view>

#include "teson/job/config.h"
#include "teson/job/model_shape.h"
#include "teson/plan/model.h"

namespace teson::plan {

/// Of the built-in model.
Operations operations_per_token(const job::Config& config, const job::ModelShape& shape);

/// Turns throughput into model FLOPs utilization (Chowdhery et al., 2022, appendix B). Recomputed
/// activations do not count. A figure that is not known is 0.
class Utilization {
 public:
  Utilization() = default;
  /// `parameters`: of the model as it was built. `device`: any text that holds the GPU's name.
  Utilization(const job::Config& config, std::int64_t parameters, std::string_view device);

  /// Per worker. Workers that are down count too, so failures lower it.
  double tflops(double tokens_per_s) const { return tokens_per_s * tflop_per_token_and_worker_; }
  double mfu(double tokens_per_s) const {
    return peak_tflops_ > 0 ? tflops(tokens_per_s) / peak_tflops_ : 0;
  }

 private:
  double tflop_per_token_and_worker_ = 0;
  double peak_tflops_ = 0;
};

}  // namespace teson::plan

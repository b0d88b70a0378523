#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "teson/job/config.h"
#include "teson/plan/model.h"
#include "teson/plan/pass_timeline.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// cluster.bucket_mb and cluster.prefetch_mb. A worker takes unset ones as default_bucket_mb and
/// the largest bucket, or on a GPU default_gpu_window.
struct BucketSizes {
  std::optional<double> bucket_mb, prefetch_mb;

  static BucketSizes of(const job::Config& config) {
    return {config.cluster.bucket_mb, config.cluster.prefetch_mb};
  }
  job::Config applied_to(job::Config config) const {
    config.cluster.bucket_mb = bucket_mb;
    config.cluster.prefetch_mb = prefetch_mb;
    return config;
  }
  bool operator==(const BucketSizes&) const = default;
};

/// How fast one worker of a replica is.
struct WorkerSpeed {
  double flop_s = 0;  ///< seconds for a FLOP
  double byte_s = 0;  ///< seconds for a byte of a whole bucket, of which it sends only a part
  double latency_s = 0, launch_s = 0;  ///< see CollectiveCosts
  bool on_device = false;
};

/// What the collectives within a replica add to a step.
struct BucketCost {
  double exposed_s = 0;
  std::int64_t transient_bytes = 0;  ///< gathered weights and unreduced gradients, at their peak
  double window_mb = 0;              ///< the cluster.prefetch_mb in effect
};

/// The cost model of a sharded step, as in SimpleFSDP (Zhang et al., 2024): it replays the passes
/// for a bucket size and a prefetch window. It assumes that modules run in the order of their
/// parameters and take time in proportion to their size. Pure; `model` outlives it.
class BucketModel {
 public:
  BucketModel(const job::Config& config, const Model& model, const Placement& placement,
              const WorkerSpeed& speed);

  double compute_s() const { return compute_s_; }
  /// `slowdown` multiplies the time per byte.
  BucketCost cost(const BucketSizes& sizes, double slowdown = 1) const;

  /// Fills in the sizes that the job leaves unset, with at most `extra_bytes` more transient memory
  /// than their defaults take. Since speeds are known only roughly, a choice is scored on links of
  /// half, equal and double speed. The defaults stay unless another is 1 % faster. Of those
  /// within 0.5 % of the fastest, the one with the least memory wins.
  BucketSizes choose(double extra_bytes) const;

 private:
  std::vector<std::int64_t> cuts_for(std::optional<double> bucket_mb) const;
  BucketCost replay(const std::vector<std::int64_t>& cuts, std::optional<double> prefetch_mb,
                    double slowdown) const;
  std::vector<std::optional<double>> bucket_candidates() const;
  std::vector<std::optional<double>> prefetch_candidates(
      const std::vector<std::int64_t>& cuts) const;

  const Model& model_;
  job::ClusterSection cluster_;
  bool shards_weights_, on_device_;
  bool writes_bf16_;  ///< see graph::gpu::write_gradients
  int waves_, microbatches_;
  std::vector<Stage> stages_;
  CollectiveCosts costs_;
  double gathered_bytes_ = 0;  ///< of memory, for each gathered parameter
  double compute_s_ = 0;
};

}  // namespace teson::plan

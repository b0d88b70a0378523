#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <tuple>
#include <utility>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::plan {

/// The peak bytes of a forward and backward pass on a GPU: activations, gathered buckets, bucket
/// gradients and constants. They do not depend on the mesh.
struct PassMemory {
  struct BySharding {
    std::int64_t local = 0;     ///< with one shard
    std::int64_t resident = 0;  ///< with several shards and unsharded weights
    std::int64_t sharded = 0;   ///< with sharded weights
  };
  BySharding selective, full;
  std::int64_t evaluation = 0;  ///< all that the evaluator process allocates
  /// Why these figures are a closed-form estimate; empty if they come from a dry run.
  std::string estimate_reason;
};

/// Returns what `teson-worker dry-run` prints for a configuration.
using DryRun = std::function<Result<std::string>(const job::Config&)>;

/// The pass memory of one job under different layouts. Each shape of microbatch gets one dry run.
/// Without `dry_run`, if it fails, or for the eager engine, a closed form takes its place.
class PassMemoryCache {
 public:
  PassMemoryCache(const job::ModelShape& shape, DryRun dry_run)
      : shape_(shape), dry_run_(std::move(dry_run)) {}

  const job::ModelShape& shape() const { return shape_; }
  /// train.compute must be settled. The result lives as long as this.
  const PassMemory& of(const job::Config& config);

 private:
  Result<PassMemory> measure(job::Config config) const;

  job::ModelShape shape_;
  DryRun dry_run_;
  std::map<std::tuple<int, bool, bool>, PassMemory> known_;
};

}  // namespace teson::plan

#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/plan/model.h"
#include "teson/plan/pass_work.h"

namespace teson::plan {

/// Where the figures of a pass come from.
struct PassSource {
  /// Unknown activations count as 0.
  enum class Kind : std::uint8_t { dry_run, estimate, unknown };
  Kind kind = Kind::dry_run;
  std::string reason;  ///< why there was no dry run
};

/// The peak bytes of a forward and backward pass: activations, constants, and on a GPU gathered
/// buckets and bucket gradients. Of the mesh they depend only on model parallelism, and are
/// those of the pipeline stage that needs most.
struct PassMemory {
  struct BySharding {
    std::int64_t local = 0;          ///< with one shard
    std::int64_t resident = 0;       ///< with several shards and unsharded weights
    std::int64_t sharded = 0;        ///< with sharded weights
    std::optional<PassWork> work{};  ///< from a dry run; of the stage with most FLOPs
    std::int64_t in_shard = 0;  ///< further bytes, which the dry run kept in its gradient shard
  };
  BySharding selective, full;
  std::vector<BySharding> partial{};  ///< with 1, 2, … recomputed blocks, but not all
  std::int64_t evaluation = 0;        ///< all that the evaluator process allocates
  PassSource source;

  const BySharding& with(std::optional<job::Recompute> recompute) const;
};

/// Returns what `teson-worker dry-run` prints for a configuration.
using DryRun = std::function<Result<std::string>(const job::Config&)>;

/// The pass memory of one job under different layouts. Each shape of microbatch and choice of
/// buckets gets one dry run. Without `dry_run`, if it fails, or without a graph, a closed form
/// takes its place.
class PassMemoryCache {
 public:
  PassMemoryCache(Model model, DryRun dry_run)
      : model_(std::move(model)), dry_run_(std::move(dry_run)) {}

  const Model& model() const { return model_; }
  /// One worker's part of it, with the buckets of `config`. The result lives as long as this.
  const Model& model(const job::Config& config);
  /// train.compute must be settled. The result lives as long as this.
  const PassMemory& of(const job::Config& config);

 private:
  Result<PassMemory> measure(job::Config config) const;

  Model model_;
  DryRun dry_run_;
  using Mb = std::optional<double>;
  using Split = std::array<int, 4>;  // the three degrees, and the microbatches in flight
  static Split split_of(const job::Config& config);
  std::map<std::pair<Split, Mb>, Model> parts_;
  std::map<std::tuple<Split, int, bool, bool, Mb, Mb>, PassMemory> known_;
};

}  // namespace teson::plan

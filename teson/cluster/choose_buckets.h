#pragma once

#include <functional>
#include <optional>
#include <stop_token>

#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/job/config.h"
#include "teson/plan/bucket_choice.h"

namespace teson::cluster {

/// Returns the sizes for all workers of a session, and tells the user. The controller calls it
/// once, when the hosts have joined, since buckets decide which rank owns which parameters. It may
/// take a moment to measure their links.
using ChooseBuckets = std::function<plan::BucketSizes(const std::optional<actor::HostMesh>& hosts)>;

struct AutomaticBuckets {
  plan::BucketSizes planned;  ///< before any link is measured
  ChooseBuckets choose;       ///< empty if there is nothing to choose
};

/// For a prepared job whose hardware and train.recompute are settled, on so many `hosts` (0: this
/// machine). The choice is not recorded in the run's configuration, so each session makes its own.
Result<AutomaticBuckets> automatic_buckets(const job::Config& config, int hosts,
                                           const GpuCheck& check, const std::stop_token& stop);

}  // namespace teson::cluster

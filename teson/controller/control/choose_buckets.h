#pragma once

#include <functional>
#include <optional>

#include "teson/actor/system.h"
#include "teson/plan/bucket_choice.h"

namespace teson::controller {

/// Returns the sizes for all workers of a session, and tells the user. The controller calls it
/// once, when the hosts have joined, since buckets decide which rank owns which parameters. It may
/// take a moment to measure their links.
///
/// The cost model is not used for:
/// - CPU workers that share memory, or CPU runs on a single host;
/// - C++ modules, which the controller cannot inspect;
/// - the hooks route with data.dataset or data.function, whose compute is unknown;
/// - ZeRO-1 on CPUs or with an eager pass, where no collective overlaps the pass.
using ChooseBuckets = std::function<plan::BucketSizes(const std::optional<actor::HostMesh>& hosts)>;

}  // namespace teson::controller

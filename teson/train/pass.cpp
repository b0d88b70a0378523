#include "teson/train/pass.h"

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/job/parallel_rules.h"

namespace teson::train {

std::uint32_t random_seed(const data::Batch& batch, std::uint64_t seed) {
  // torch's generator for CPUs takes 32 bits.
  return static_cast<std::uint32_t>(mix({seed, batch.step, batch.lane, batch.microbatch}) >> 32U);
}

Result<std::shared_ptr<Model>> Pass::parallelize(const job::Config& config, const ReplicaMesh&) {
  return fail(ErrorKind::invalid, job::model_parallel_key(config.cluster) +
                                      ": expected 1 for a model that does not run as a graph");
}

}  // namespace teson::train

#include "teson/train/engine.h"

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/job/parallel_rules.h"
#include "teson/train/sharding/shared_arrays.h"
#include "teson/train/state/partition.h"

namespace teson::train {

std::uint32_t random_seed(const data::Batch& batch, std::uint64_t seed) {
  // torch's generator for CPUs takes 32 bits.
  return static_cast<std::uint32_t>(mix({seed, batch.step, batch.lane, batch.microbatch}) >> 32);
}

Result<void> Engine::parallelize(const job::Config& config, const ReplicaMesh&) {
  return fail(ErrorKind::invalid, job::model_parallel_key(config.cluster) +
                                      ": expected 1 for a model that does not run as a graph");
}

const FlatLayout& Engine::whole_layout() const {
  return partition() != nullptr ? partition()->whole() : layout();
}

Result<void> Engine::forward(const data::Batch&) {
  return fail(ErrorKind::invalid, "this engine is not a pipeline stage");
}

Result<void> Engine::draw(std::int64_t, std::int64_t) {
  return {};
}

Result<void> Engine::draw() {
  TESON_TRY_VOID(draw(0, layout().elements));
  publish();
  return load_frozen();
}

Result<void> Engine::load_frozen() {
  if (frozen() == nullptr || has_loaded_frozen_) return {};
  TESON_TRY_VOID(frozen()->load(0, frozen()->layout.elements));
  has_loaded_frozen_ = true;
  return {};
}

double Engine::targets(const data::Batch& batch) const {
  return static_cast<double>(batch.targets());
}

Result<std::span<std::byte>> Engine::share(std::vector<std::int64_t>, PassBuckets&) {
  return fail(ErrorKind::invalid,
              "cluster.share: expected \"update\" for a model that does not run as a graph");
}

std::unique_ptr<Arrays> Engine::make_arrays() {
  return host_arrays(*this);
}

Result<std::unique_ptr<ParameterStore>> Engine::make_store(const StoreParts& parts) {
  if (parts.group.size() == 1) return std::make_unique<HostStore>(parts);
  return SharedArrays::create(parts);
}

Result<void> Engine::evaluate_with(const ReadFloats& read) {
  const auto elements = static_cast<std::size_t>(layout().elements);
  TESON_TRY_VOID(fill(*make_arrays(), {weights(), elements}, read));
  publish();
  return load_frozen();
}

}  // namespace teson::train

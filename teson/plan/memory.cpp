#include "teson/plan/memory.h"

#include <algorithm>
#include <numeric>
#include <vector>

#include "teson/job/model_kind.h"
#include "teson/plan/blocks.h"
#include "teson/plan/bucket_choice.h"
#include "teson/plan/buckets.h"
#include "teson/plan/checkpoint_staging.h"
#include "teson/plan/lane_sums.h"

namespace teson::plan {
namespace {

// What a sum takes from each other worker before it goes on (comm/tiled_reduce.h).
constexpr std::int64_t staging_bytes = 4 << 20;
// What workers of a replica see of each other's gradients (train/sharding/mapped_arrays.cpp).
constexpr std::int64_t window_bytes = 64 << 20;
// Of logits that are there at once, in fp32, unless that leaves few tokens (graph/chunk_loss.cpp).
constexpr std::int64_t chunk_bytes = 16 << 20;
// That passes work in (graph/executor.cpp).
constexpr std::int64_t huge_page = 2 << 20;
// Measured: half are pages of libtorch and our own code, half what libtorch notes of its operators.
constexpr std::int64_t program_bytes = 147'000'000;
// Measured: the heap is in huge pages and not trimmed (control/mesh_workers.cpp), so freed
// memory stays resident. With glibc's defaults the peak is this much lower.
constexpr std::int64_t heap_slack_bytes = 20'000'000;
// Measured: what Python, torch and transformers add.
constexpr std::int64_t python_bytes = 300'000'000;

// For the sums within a replica, and between replicas.
std::int64_t staged(const Mesh& mesh, std::int64_t share, bool near) {
  return (near ? 0 : mesh.shards - 1) * std::min(staging_bytes, share) +
         (mesh.replicas - 1) * std::min(staging_bytes, share / mesh.replicas);
}

// Bytes that a worker has of buckets for a part of a pass alone, beside its own shard.
struct Passing {
  std::int64_t weights = 0;  // of others
  std::int64_t gradients = 0;
  std::int64_t largest = 0;  // bucket's gradient
  std::int64_t total() const { return weights + gradients; }
};

std::int64_t window_of(const job::Config& config, const std::vector<std::int64_t>& buckets) {
  return parameters_in(config.cluster.prefetch_mb).value_or(std::ranges::max(buckets));
}

// What is prefetched while the backward pass reads bucket `used`, down to bucket `first`.
std::int64_t prefetched(const job::Config& config, const std::vector<std::int64_t>& buckets,
                        std::size_t used, std::size_t first) {
  const std::int64_t window = window_of(config, buckets);
  std::int64_t coming = 0;
  for (std::size_t i = used; i > first && window > 0 && coming <= window; --i)
    coming += buckets[i - 1];
  return coming;
}

// The gradients that are being reduced meanwhile: the last one, and more in a wider window.
std::int64_t being_reduced(const job::Config& config, const std::vector<std::int64_t>& buckets,
                           std::size_t used) {
  const std::int64_t window = window_of(config, buckets);
  if (window == 0 || used + 1 == buckets.size()) return 0;
  const auto later = buckets.begin() + static_cast<std::ptrdiff_t>(used) + 1;
  return std::min(std::accumulate(later, buckets.end(), std::int64_t{0}),
                  *later + std::max<std::int64_t>(0, window - std::ranges::max(buckets)));
}

// The most that a worker has of other workers' frozen weights, between machines.
std::int64_t passing_frozen(const job::Config& config, const Model& model, const Mesh& mesh) {
  const std::vector<std::int64_t>& buckets = model.frozen_buckets.parameters;
  std::int64_t most = 0;
  for (std::size_t used = 0; used < buckets.size(); ++used)
    most = std::max(most, buckets[used] + prefetched(config, buckets, used, 0));
  return compute_bytes(config) * most * (mesh.shards - 1) / mesh.shards;
}

// When there are most: in the backward pass of some bucket. Between machines weights of those
// before it are on their way meanwhile, and the gradient of the one after it: see
// train/sharding/gathered_arrays.cpp.
Passing passing_of(const job::Config& config, const Model& model, const Placement& placement,
                   const Mesh& mesh, bool near) {
  if (!placement.gradients || mesh.shards == 1) return {};
  std::vector<std::int64_t> buckets = model.buckets.parameters;
  // Norms weigh nothing.
  if (model.llama)
    std::erase_if(buckets, [&](std::int64_t size) { return size <= 2 * model.dimension; });
  if (buckets.empty()) buckets.push_back(0);  // Only experts are trained.
  const std::int64_t largest = std::ranges::max(buckets);
  // A table that is the head, too, gets gradients from the beginning to the end. So long its
  // weights are read if there is a block beside it.
  const bool is_tied = model.tied_head && model.frozen == 0;
  const std::int64_t table = is_tied ? model.vocabulary * model.dimension : 0;
  const std::int64_t read_again = is_tied && buckets.front() > table ? buckets.front() : 0;
  Passing most;
  for (std::size_t used = 0; used < buckets.size(); ++used) {
    const bool is_first = used == 0;
    const std::int64_t leaving = near ? 0 : being_reduced(config, buckets, used);
    Passing now{.gradients = master_bytes * ((is_first ? 0 : table) + buckets[used] + leaving)};
    if (placement.weights && !near) {
      const std::int64_t read = (is_first ? 0 : read_again) + buckets[used] +
                                prefetched(config, buckets, used, read_again > 0 ? 1 : 0);
      now.weights = weight_bytes(config, model) * read * (mesh.shards - 1) / mesh.shards;
    }
    if (now.total() > most.total()) most = now;
  }
  most.largest = master_bytes * largest;
  // A lane's is whole only after its last microbatch, and is kept until then.
  if (config.batch.microbatches > 1) most.gradients = master_bytes * model.trained;
  return most;
}

std::int64_t llama_activations(const job::Config& config, const job::ModelShape& shape,
                               bool recomputes) {
  const bool eager = config.train.engine == job::EngineKind::eager;
  const bool at_once = eager || config.train.engine == job::EngineKind::debug;  // all logits are
  const std::int64_t narrow = compute_bytes(config), wide = master_bytes;
  const std::int64_t tokens = std::int64_t{config.batch.sequences} * config.batch.sequence_length;
  const std::int64_t queries = shape.heads * shape.head_size();
  const std::int64_t keys = shape.kv_heads * shape.head_size();
  const std::int64_t entering = narrow * shape.dimension;

  // What a token leaves behind in a block, from the forward to the backward pass: what enters its
  // two parts, queries, keys and values, their mixture with a sum for each head, gate and up.
  const std::int64_t products = 2 * entering + narrow * (queries + 2 * keys) +
                                wide * (queries + shape.heads) + 2 * narrow * shape.feed_forward;
  // What element-wise work computes again: both norms, SwiGLU, and what attention has in fp32.
  std::int64_t light = 2 * (wide + narrow) * shape.dimension + 2 * narrow * shape.feed_forward;
  if (narrow < wide) light += (wide - narrow) * (queries + 2 * keys) + narrow * queries;
  if (shape.query_key_norm) light += (wide + narrow) * (queries + keys);
  const bool full = !eager && recomputes;
  const std::int64_t kept = shape.layers * (full ? entering : products + (eager ? light : 0));

  // Beside that, the most is there at the loss, or in the last block's SwiGLU. Gradients of
  // matrices are added to the lane's at once in fp32, else made first.
  const std::int64_t made = narrow < wide ? narrow * shape.dimension : 0;
  const std::int64_t rows_max = std::max(std::clamp<std::int64_t>((tokens + 1) / 2, 128, 512),
                                         chunk_bytes / (master_bytes * shape.vocabulary));
  const std::int64_t chunks = at_once ? 1 : (tokens + rows_max - 1) / rows_max;
  const std::int64_t logits = (tokens + chunks - 1) / chunks * narrow * shape.vocabulary;
  // Autograd has them a third time.
  const std::int64_t at_loss =
      3 * tokens * entering + (eager ? 2 : 1) * logits + std::max(logits, made * shape.vocabulary);
  // That of a head which is the embedding, too, waits for the latter's.
  const bool waits = shape.tied_head && chunks == 1;
  std::int64_t in_block = tokens * (4 * narrow * shape.feed_forward + entering) +
                          made * (shape.feed_forward + (waits ? shape.vocabulary : 0));
  // All of the block, with what its norms make.
  if (full)
    in_block += tokens * (products + light + (wide + narrow) * shape.dimension -
                          2 * narrow * shape.feed_forward);
  const std::int64_t all = tokens * kept + std::max(at_loss, in_block);
  return eager ? all : (all + huge_page) / huge_page * huge_page;
}

// Autograd keeps about the inputs and outputs of every matmul, and has the logits three times.
std::int64_t estimated_activations(const job::Config& config, const Model& model, bool recomputes) {
  const std::int64_t tokens = std::int64_t{config.batch.sequences} * config.batch.sequence_length;
  const std::int64_t kept =
      recomputes ? model.blocks * model.dimension + model.block_width : model.all_widths;
  return tokens *
         (compute_bytes(config) * (kept + model.block_width) + 3 * master_bytes * model.vocabulary);
}

}  // namespace

std::int64_t compute_bytes(const job::Config& config) {
  return config.train.compute == job::Compute::bf16 ? 2 : master_bytes;
}

std::int64_t weight_bytes(const job::Config& config, const Model& model) {
  return model.has_hooks && !model.bf16_weights ? master_bytes : compute_bytes(config);
}

std::int64_t program_resident_bytes(const Model& model) {
  return program_bytes + heap_slack_bytes + (model.runs_python ? python_bytes : 0);
}

std::int64_t frozen_bytes(const job::Config& config, const Model& model,
                          const Placement& placement) {
  return compute_bytes(config) * model.frozen /
         (placement.weights ? config.cluster.sharding_degree() : 1);
}

Memory memory_of(const job::Config& config, const Placement& placement, PassMemoryCache& passes,
                 bool near) {
  const Model& model = passes.model(config);
  const Mesh mesh(config, placement);
  const std::int64_t whole = master_bytes * model.trained;
  const std::int64_t share = whole / mesh.shards;
  const Passing passing = passing_of(config, model, placement, mesh, near);
  Memory memory;
  // Near each other, workers have all of them once. In train.compute others' stay if passes share
  // gradients alone.
  memory.weights = near || placement.gradients ? share : whole;
  const std::int64_t width = weight_bytes(config, model);
  if (width < master_bytes) memory.weights += memory.weights / master_bytes * width;
  if (!near && placement.gradients && !placement.weights)
    memory.weights += (whole - share) / master_bytes * width;
  memory.weights += passing.weights;
  memory.weights += model.constant_bytes + frozen_bytes(config, model, placement);
  if (placement.weights && !near) memory.weights += passing_frozen(config, model, mesh);
  memory.gradients = lane_sums(mesh) * share;
  if (mesh.shards > 1) memory.gradients += placement.gradients ? passing.gradients : whole;
  // Near each other, others see two parts of it at a time.
  if (near) memory.gradients += 2 * std::min(window_bytes, passing.largest);
  memory.optimizer = 2 * share;
  // Buckets lie outside a CPU's arena, so one dry run serves them all.
  memory.activations =
      model.llama ? activation_bytes(config, model)
                  : passes.of(BucketSizes().applied_to(config)).with(config.train.recompute).local;
  memory.buffers = staged(mesh, share, near);
  if (stages_checkpoints(config)) memory.buffers += 3 * share;
  memory.program = program_resident_bytes(model);
  return memory;
}

job::Recompute choose_recompute(const job::Config& config, const Placement& placement,
                                PassMemoryCache& passes, bool near, double bytes) {
  if (config.train.recompute) return *config.train.recompute;
  if (!job::supports(config, job::Feature::full_recompute)) return job::Recompute::selective;
  const auto needed = static_cast<double>(memory_of(config, placement, passes, near).total());
  return needed <= bytes ? job::Recompute::selective : job::Recompute::full;
}

std::int64_t activation_bytes(const job::Config& config, const Model& model) {
  const auto with = [&](bool recomputes) {
    return model.llama ? llama_activations(config, *model.llama, recomputes)
                       : estimated_activations(config, model, recomputes);
  };
  return interpolate(with(false), with(true), recomputed_share(config, model.parameters));
}

}  // namespace teson::plan

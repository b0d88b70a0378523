#include "teson/plan/memory.h"

#include <algorithm>
#include <iterator>
#include <vector>

#include "teson/plan/buckets.h"
#include "teson/plan/lane_sums.h"

namespace teson::plan {
namespace {

// What a sum takes from each other worker before it goes on (comm/tiled_reduce.h).
constexpr std::int64_t staging_bytes = 4 << 20;
// What workers of a replica see of each other's gradients (train/mapped_arrays.cpp).
constexpr std::int64_t window_bytes = 64 << 20;
// Of logits that are there at once, in fp32; and the fewest tokens that they are of
// (graph/chunk_loss.cpp).
constexpr std::int64_t chunk_bytes = 16 << 20, chunk_rows_min = 128;
// That passes work in (graph/executor.cpp).
constexpr std::int64_t huge_page = 2 << 20;
// Measured: half are pages of libtorch and our own code, half what libtorch notes of its operators.
constexpr std::int64_t program_bytes = 147'000'000;
// Measured: the heap is in huge pages and not trimmed (GLIBC_TUNABLES in cluster/controller.cpp),
// so freed memory stays resident. With glibc's defaults the peak is this much lower.
constexpr std::int64_t heap_slack_bytes = 20'000'000;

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

// When there are most: in the backward pass of some bucket. Between machines weights of those
// before it are on their way meanwhile, and the gradient of the one after it: see
// train/gathered_arrays.cpp.
Passing passing_of(const job::Config& config, const job::ModelShape& shape,
                   const Placement& placement, const Mesh& mesh, bool near) {
  if (!placement.gradients || mesh.shards == 1) return {};
  std::vector<std::int64_t> buckets = buckets_of(shape, placement).parameters;
  // Norms weigh nothing.
  std::erase_if(buckets, [&](std::int64_t size) { return size <= 2 * shape.dimension; });
  const std::int64_t largest = std::ranges::max(buckets);
  // A table that is the head, too, gets gradients from the beginning to the end. So long its
  // weights are read if there is a block beside it.
  const std::int64_t table = shape.tied_head ? shape.vocabulary * shape.dimension : 0;
  const std::int64_t read_again = shape.tied_head && buckets.front() > table ? buckets.front() : 0;
  Passing most;
  for (std::size_t used = 0; used < buckets.size(); ++used) {
    const bool is_first = used == 0;
    const std::int64_t leaving = near || used + 1 == buckets.size() ? 0 : buckets[used + 1];
    Passing now{.gradients = master_bytes * ((is_first ? 0 : table) + buckets[used] + leaving)};
    if (placement.weights && !near) {
      std::int64_t read = (is_first ? 0 : read_again) + buckets[used];
      std::int64_t coming = 0;
      for (std::size_t i = used; i > (read_again > 0 ? 1 : 0) && coming <= largest; --i)
        coming += buckets[i - 1];
      read += coming;
      now.weights = compute_bytes(config) * read * (mesh.shards - 1) / mesh.shards;
    }
    if (now.total() > most.total()) most = now;
  }
  most.largest = master_bytes * largest;
  // A lane's is whole only after its last microbatch, and is kept until then.
  if (config.batch.microbatches > 1) most.gradients = master_bytes * job::parameter_count(shape);
  return most;
}

}  // namespace

std::int64_t compute_bytes(const job::Config& config) {
  return config.train.compute == job::Compute::bf16 ? 2 : master_bytes;
}

std::int64_t rotary_bytes(const job::ModelShape& shape) {
  return 2 * master_bytes * shape.context_length * shape.head_size();
}

std::int64_t program_resident_bytes() {
  return program_bytes + heap_slack_bytes;
}

Buckets buckets_of(const job::ModelShape& shape, const Placement& placement) {
  const std::int64_t all = job::parameter_count(shape);
  if (!placement.gradients && !placement.weights) return {.parameters = {all}};
  const std::int64_t table = shape.vocabulary * shape.dimension;
  const std::int64_t head = shape.tied_head ? 0 : table;
  const std::int64_t block = (all - table - head - shape.dimension) / shape.layers;
  const std::int64_t feed_forward = 3 * shape.dimension * shape.feed_forward;
  const std::int64_t norms = 2 * shape.dimension;
  std::vector<std::int64_t> modules{0, table}, parts;
  for (std::int64_t layer = 0; layer < shape.layers; ++layer) {
    modules.push_back(modules.back() + block);
    parts.insert(parts.end(), {modules.back() - norms - feed_forward, modules.back() - norms});
  }
  modules.push_back(all - head);
  if (head > 0) modules.push_back(all);
  const std::vector<std::int64_t> cuts = cut_buckets(modules, parts);
  Buckets buckets;
  for (auto cut = cuts.begin() + 1; cut < cuts.end(); ++cut)
    buckets.parameters.push_back(*cut - *std::prev(cut));
  if (buckets.parameters.size() == 1) return buckets;
  // All come forward and backward, but the last one stays in between, and so does the first if the
  // head is there. Backward a table is not looked up.
  const std::int64_t first = buckets.parameters.front(), last = buckets.parameters.back();
  const bool again = !shape.tied_head && first > table;
  buckets.fetched = 2 * (all - first) - last + (again ? first : 0);
  return buckets;
}

Memory memory_of(const job::Config& config, const job::ModelShape& shape,
                 const Placement& placement, bool near) {
  const Mesh mesh(config, placement);
  const std::int64_t whole = master_bytes * job::parameter_count(shape);
  const std::int64_t share = whole / mesh.shards;
  const Passing passing = passing_of(config, shape, placement, mesh, near);
  Memory memory;
  // Near each other, workers have all of them once. In train.compute others' stay if passes share
  // gradients alone.
  memory.weights = near || placement.gradients ? share : whole;
  if (compute_bytes(config) < master_bytes)
    memory.weights += memory.weights / master_bytes * compute_bytes(config);
  if (!near && placement.gradients && !placement.weights)
    memory.weights += (whole - share) / master_bytes * compute_bytes(config);
  memory.weights += passing.weights;
  memory.weights += rotary_bytes(shape);
  memory.gradients = lane_sums(mesh) * share;
  if (mesh.shards > 1) memory.gradients += placement.gradients ? passing.gradients : whole;
  // Near each other, others see two parts of it at a time.
  if (near) memory.gradients += 2 * std::min(window_bytes, passing.largest);
  memory.optimizer = 2 * share;
  memory.activations = activation_bytes(config, shape);
  memory.buffers = staged(mesh, share, near);
  // Checkpoints are written from a copy, but for the last one.
  if (config.checkpoint.interval != "off" ||
      (config.checkpoint.every > 0 && config.checkpoint.every < config.train.steps))
    memory.buffers += 3 * share;
  memory.program = program_resident_bytes();
  return memory;
}

job::Recompute choose_recompute(const job::Config& config, const job::ModelShape& shape,
                                const Placement& placement, bool near, double bytes) {
  if (config.train.recompute) return *config.train.recompute;
  if (config.train.engine == job::EngineKind::eager) return job::Recompute::selective;
  const auto needed = static_cast<double>(memory_of(config, shape, placement, near).total());
  return needed <= bytes ? job::Recompute::selective : job::Recompute::full;
}

std::int64_t activation_bytes(const job::Config& config, const job::ModelShape& shape) {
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
  const bool full = !eager && config.train.recompute == job::Recompute::full;
  const std::int64_t kept = shape.layers * (full ? entering : products + (eager ? light : 0));

  // Beside that, the most is there at the loss, or in the last block's SwiGLU. Gradients of
  // matrices are added to the lane's at once in fp32, else made first.
  const std::int64_t made = narrow < wide ? narrow * shape.dimension : 0;
  const std::int64_t rows_max =
      std::max(chunk_rows_min, chunk_bytes / (master_bytes * shape.vocabulary));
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

}  // namespace teson::plan

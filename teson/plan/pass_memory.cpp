#include "teson/plan/pass_memory.h"

#include <algorithm>

#include <nlohmann/json.hpp>

#include "teson/base/json.h"
#include "teson/job/recompute.h"
#include "teson/plan/blocks.h"
#include "teson/plan/buckets.h"
#include "teson/plan/experts.h"
#include "teson/plan/memory.h"
#include "teson/plan/model_parallel.h"

namespace teson::plan {
namespace {

constexpr std::int64_t gpu_loss_chunk_tokens = 2048;

PassMemory estimate_pass(job::Config config, const Model& model, std::string reason) {
  const std::int64_t width = compute_bytes(config);
  const std::int64_t tokens = std::int64_t{config.batch.sequences} * config.batch.sequence_length;
  const std::int64_t bucket = model.buckets.largest();
  const std::int64_t gathered_bytes =
      std::max(weight_bytes(config, model) * bucket, width * model.frozen_buckets.largest());
  const std::optional<std::int64_t> window = parameters_in(config.cluster.prefetch_mb);
  const std::int64_t prefetched_bytes =
      window ? weight_bytes(config, model) * std::min(*window, 2 * (model.trained + model.frozen))
             : gathered_bytes;
  const std::int64_t leaving = std::min(window.value_or(bucket), model.trained);
  const std::int64_t logits =
      master_bytes * std::min(tokens, gpu_loss_chunk_tokens) * model.vocabulary;
  const auto with = [&](job::Recompute recompute) -> PassMemory::BySharding {
    config.train.recompute = recompute;
    const std::int64_t kept = activation_bytes(config, model) + model.constant_bytes +
                              expert_working_bytes(config, model);
    if (config.train.engine == job::EngineKind::eager) return {kept, kept, kept};
    // One bucket is in use while others are in flight: see BucketSchedule.
    const std::int64_t local = kept + (model.llama ? logits : 0);
    const std::int64_t resident = local + master_bytes * (bucket + leaving);
    return {local, resident, resident + 2 * gathered_bytes + prefetched_bytes};
  };
  const std::int64_t in_block = tokens * width * model.block_width;
  // The evaluator has no owners.
  std::int64_t evaluated = gathered_bytes;
  for (const job::Parameter& each : model.parameters)
    if (each.stays_with_owner)
      evaluated = std::max(evaluated, weight_bytes(config, model) * each.elements);
  const auto selective = with(job::Recompute::selective), full = with(job::Recompute::full);
  std::vector<PassMemory::BySharding> partial;
  const auto blocks = static_cast<int>(block_sizes(model.parameters).size());
  for (int count = 1; count < blocks; ++count) {
    const std::int64_t more = (selective.local - full.local) * (blocks - count) / blocks;
    partial.push_back({full.local + more, full.resident + more, full.sharded + more});
  }
  return {.selective = selective,
          .full = full,
          .partial = std::move(partial),
          .evaluation = 2 * evaluated + std::max(in_block, 2 * logits),
          .source = {model.block_width > 0 ? PassSource::Kind::estimate : PassSource::Kind::unknown,
                     std::move(reason)}};
}

Result<PassMemory> parse_dry_run(const std::string& output) {
  TESON_TRY(const auto json, parse_json(output));
  JsonFields fields(json);
  const auto read = [&](const char* name) -> PassMemory::BySharding {
    JsonFields inner(fields.object(name), fields, std::string(name) + ".");
    const auto or_zero = [&](const char* key) {
      return inner.is_set(key) ? inner.whole<std::int64_t>(key) : 0;
    };
    std::optional<PassWork> work;
    if (inner.is_set("launches")) {
      work = {inner.whole<std::int64_t>("launches"), inner.real("matmul_flops"),
              inner.real("attention_flops"), inner.whole<std::int64_t>("pointwise_bytes"),
              or_zero("bf16_gradients")};
    }
    return {inner.whole<std::int64_t>("local"), inner.whole<std::int64_t>("resident"),
            inner.whole<std::int64_t>("sharded"), work, or_zero("in_shard")};
  };
  PassMemory pass{.selective = read("selective"),
                  .full = read("full"),
                  .evaluation = fields.whole<std::int64_t>("evaluation")};
  for (int count = 1; fields.is_set(std::to_string(count).c_str()); ++count)
    pass.partial.push_back(read(std::to_string(count).c_str()));
  TESON_TRY_VOID(fields.check());
  return pass;
}

}  // namespace

const PassMemory::BySharding& PassMemory::with(std::optional<job::Recompute> recompute) const {
  const auto blocks = static_cast<std::size_t>(job::recomputed_blocks(recompute));
  if (blocks == 0) return selective;
  return blocks <= partial.size() ? partial[blocks - 1] : full;
}

PassMemoryCache::Split PassMemoryCache::split_of(const job::Config& config) {
  const job::ClusterSection& cluster = config.cluster;
  return {cluster.tensor_parallel, cluster.context_parallel, cluster.pipeline_parallel,
          std::min(cluster.pipeline_parallel, config.batch.microbatches)};
}

const Model& PassMemoryCache::model(const job::Config& config) {
  const auto [entry, is_new] = parts_.try_emplace({split_of(config), config.cluster.bucket_mb});
  if (is_new) entry->second = with_buckets(worker_model(model_, config), config.cluster);
  return entry->second;
}

const PassMemory& PassMemoryCache::of(const job::Config& config) {
  const auto [entry, is_new] =
      known_.try_emplace({split_of(config), config.batch.sequences, config.batch.microbatches > 1,
                          config.train.engine == job::EngineKind::eager, config.cluster.bucket_mb,
                          config.cluster.prefetch_mb});
  if (is_new) {
    const auto measured = measure(config);
    entry->second =
        measured ? *measured : estimate_pass(config, model(config), measured.error().message);
  }
  return entry->second;
}

Result<PassMemory> PassMemoryCache::measure(job::Config config) const {
  if (model_.has_hooks)
    return fail(ErrorKind::invalid, "the model runs eagerly, with module hooks");
  if (config.train.engine == job::EngineKind::eager)
    return fail(ErrorKind::invalid, "the eager engine has no graph");
  if (!dry_run_) return fail(ErrorKind::invalid, "no dry run was requested");
  if (model_.llama) config.model.vocabulary = model_.vocabulary;
  TESON_TRY(const std::string output, dry_run_(config));
  auto pass = parse_dry_run(output);
  if (!pass) return fail(pass.error().in("the dry run's output"));
  return pass;
}

}  // namespace teson::plan

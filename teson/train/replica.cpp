#include "teson/train/replica.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "teson/base/random.h"
#include "teson/plan/buckets.h"
#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/train/state/partition.h"

namespace teson::train {
namespace {

// With ZeRO-1 in host memory nothing overlaps the passes, so the model is one bucket.
std::vector<std::int64_t> shared_buckets(const job::ClusterSection& cluster, const Group& group,
                                         const Arrays& arrays, const FlatLayout& layout) {
  if (group.size() == 1 || (cluster.share == job::Share::update && !arrays.on_device()))
    return {0, layout.elements};
  return layout.buckets(cluster.buckets, cluster.bucket_mb);
}

std::vector<bool> matrices_of_muon(const std::vector<UpdateRule>& rules) {
  std::vector<bool> found;
  for (const UpdateRule& rule : rules)
    found.push_back(rule.method == job::Method::muon);
  return found;
}

}  // namespace

Result<std::unique_ptr<Replica>> Replica::create(const job::Config& config,
                                                 const std::filesystem::path& prepared,
                                                 const MakeEngine& make_engine,
                                                 const ReplicaMesh& mesh) {
  const Group& group = mesh.sharding();
  TESON_TRY(auto samples, Samples::open(config, prepared));
  const data::PreparedCorpus* corpus = samples.corpus();
  TESON_TRY(auto engine, make_engine(config, corpus ? corpus->tokenizer().vocabulary_size() : 0));
  TESON_TRY(auto rules, update_rules(config.optimizer, engine->layout()));
  if (mesh.is_model_parallel()) {
    TESON_TRY_VOID(mesh.all().agree(engine->parallelize(config, mesh)));
    rules.erase(rules.begin(), rules.begin() + static_cast<std::ptrdiff_t>(
                                                   engine->model().partition()->first_entry()));
    rules.resize(engine->layout().entries.size());
  }
  std::unique_ptr<Replica> replica(
      new Replica(config, std::move(samples), std::move(engine), group, rules));
  const std::optional<Shards>& frozen_shards = replica->frozen_shards_;
  const StoreParts parts{.share = config.cluster.share,
                         .group = group,
                         .engine = *replica->engine_,
                         .arrays = *replica->arrays_,
                         .shards = replica->shards_,
                         .frozen_shards = frozen_shards ? &*frozen_shards : nullptr,
                         .prefetch = plan::parameters_in(config.cluster.prefetch_mb)};
  TESON_TRY_VOID(parts.engine.pass().connect(parts.arrays));
  TESON_TRY(replica->store_, parts.engine.backend().make_store(parts));
  replica->shard_ = std::make_unique<ShardedState>(parts, *replica->store_, mesh);
  replica->optimizer_ =
      std::make_unique<Optimizer>(replica->config_, *replica->shard_, std::move(rules));
  TESON_TRY_VOID(replica->store_->initialize());
  TESON_TRY_VOID(replica->store_->weights_changed());
  return replica;
}

Replica::Replica(const job::Config& config, Samples samples, std::unique_ptr<Engine> engine,
                 const Group& group, const std::vector<UpdateRule>& rules)
    : config_(config),
      samples_(std::move(samples)),
      tokenizer_(samples_.corpus() ? samples_.corpus()->tokenizer().json() : ""),
      engine_(std::move(engine)),
      arrays_(engine_->backend().make_arrays(engine_->layout())),
      shards_(engine_->layout(), shared_buckets(config.cluster, group, *arrays_, engine_->layout()),
              group.size(), matrices_of_muon(rules)) {
  const FlatLayout& frozen = engine_->model().frozen_layout();
  if (frozen.elements > 0 && group.size() > 1 && config.cluster.share == job::Share::weights)
    frozen_shards_.emplace(frozen, frozen.buckets(config.cluster.buckets, config.cluster.bucket_mb),
                           group.size());
}

// It takes the samples of the step just committed, since there may be none after the last step.
Result<std::uint64_t> Replica::recompute(int wave, float* gradient, bool distort,
                                         const std::function<void()>& on_progress) const {
  std::uint64_t losses = 0;
  TESON_TRY_VOID(lanes().run(std::max<std::int64_t>(state().step - 1, 0), wave, gradient,
                             [&](const data::Batch&, const PassResult& pass) {
                               losses = mix({losses, std::bit_cast<std::uint32_t>(pass.loss)});
                               on_progress();
                             }));
  if (distort) shard_->buffer().distort(gradient);
  return mix({losses, digest_of(*arrays_, {gradient, shard_->elements()})});
}

checkpoint::Meta Replica::describe_state() const {
  return checkpoint_meta(*this);
}

Result<checkpoint::StateCopy> Replica::copy_state(checkpoint::StateCopy copy,
                                                  StateLoan* loan) const {
  return checkpoint_state(*this, std::move(copy), loan);
}

}  // namespace teson::train

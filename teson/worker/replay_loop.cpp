#include "teson/worker/replay_loop.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/append.h"
#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/data/origins.h"
#include "teson/job/model_kind.h"
#include "teson/job/replay_order.h"
#include "teson/train/optim/gradient_norm.h"

namespace teson::worker {
namespace {

struct LossSum {
  double sum = 0, targets = 0;

  nlohmann::ordered_json json(int copies = 1) const {
    return {{"loss", finite_or_null(sum / targets)}, {"targets", std::llround(targets / copies)}};
  }
  // A loss that is not finite is the highest, and that of no targets the lowest.
  double rank() const {
    if (targets == 0) return -HUGE_VAL;
    return std::isfinite(sum) ? sum / targets : HUGE_VAL;
  }
};

struct RowPlace {
  int lane = 0, microbatch = 0, row = 0;
};

// A pass gives only the summed loss of its batch, so whatever is to have a loss of its own gets a
// pass of its own. The calls are collectives of the replica.
class StepExplainer {
 public:
  explicit StepExplainer(const train::Replica& replica)
      : replica_(replica),
        config_(replica.config()),
        gradient_(replica.arrays().allocate(replica.shard().buffer().elements())) {}

  Result<nlohmann::ordered_json> parameters(const float* sum) const {
    const double targets = replica_.shard().buffer().read_totals(sum).targets;
    TESON_TRY(const auto squares, squares_by_parameter(sum));
    auto norms = nlohmann::ordered_json::object();
    for (std::size_t i = 0; const auto& entry : replica_.engine().whole_layout().entries)
      norms[entry.name] = finite_or_null(std::sqrt(squares[i++]) / std::max(targets, 1.0));
    return norms;
  }

  // All shards compute the same lane, so their sum is a multiple of its gradient.
  Result<nlohmann::ordered_json> lane(int lane) const {
    LossSum total;
    for (int index = 0, count = config_.batch.microbatches; index < count; ++index) {
      TESON_TRY(const auto batch, replica_.samples().read(step(), lane, index));
      TESON_TRY(const auto losses, pass({batch, index == 0, index + 1 == count}));
      total = {total.sum + losses[0].sum, total.targets + losses[0].targets};
    }
    TESON_TRY(const auto squares, squares_by_parameter(gradient_.get()));
    const double norm = std::sqrt(std::reduce(squares.begin(), squares.end())) /
                        (replica_.mesh().shards() * std::max(total.targets, 1.0));
    nlohmann::ordered_json json = {{"lane", lane}, {"gradient_norm", finite_or_null(norm)}};
    json.update(total.json());
    return json;
  }

  // Of these rows, those with the highest loss.
  Result<nlohmann::ordered_json> samples(const std::vector<RowPlace>& places) const {
    TESON_TRY(const auto losses,
              losses_of(places.size(), [&](std::size_t i) { return alone(places[i]); }));
    std::vector<std::size_t> order(places.size());
    std::iota(order.begin(), order.end(), 0);
    std::ranges::stable_sort(order, std::greater(), [&](auto i) { return losses[i].rank(); });
    order.resize(std::min(order.size(), job::findings_shown));
    auto found = nlohmann::ordered_json::object();
    for (const std::size_t i : order) {
      if (losses[i].targets == 0) break;
      const auto& [lane, microbatch, row] = places[i];
      auto& json = found[fmt::format("{} {} {}", lane, microbatch, row)] = losses[i].json(copies());
      json.update({{"lane", lane}, {"microbatch", microbatch}});
      if (config_.data.function.empty()) json["row"] = row;
      if (replica_.samples().corpus() == nullptr) continue;
      TESON_TRY(json["documents"], documents(places[i]));
    }
    return found;
  }

 private:
  std::int64_t step() const { return replica_.state().step; }

  // No element lies on two ranks.
  Result<std::vector<double>> squares_by_parameter(const float* gradient) const {
    const train::ShardedState& shard = replica_.shard();
    std::vector<double> blocks(shard.blocks().size());
    train::block_square_sums(*replica_.arrays().update_kernels(), shard.blocks(), gradient, blocks);
    std::vector<double> squares(replica_.engine().whole_layout().entries.size());
    std::size_t index = shard.partition() != nullptr ? shard.partition()->first_entry() : 0;
    for (auto block = blocks.begin(); const train::FlatEntry& entry : shard.layout().entries) {
      const auto end = block + std::ssize(shard.blocks_of(shard.piece_of(entry)));
      squares[index++] = std::accumulate(std::exchange(block, end), end, 0.0);
    }
    TESON_TRY(const auto by_rank, replica_.group().concatenate(squares));
    std::ranges::fill(squares, 0);
    for (std::size_t i = 0; i < by_rank.size(); ++i)
      squares[i % squares.size()] += by_rank[i];
    return squares;
  }

  // Returns the loss of each shard's batch.
  Result<std::vector<LossSum>> pass(const train::Microbatch& microbatch) const {
    const train::ReplicaMesh& mesh = replica_.mesh();
    TESON_TRY(const auto result, replica_.store().add_gradient(microbatch, gradient_.get()));
    TESON_TRY(const auto by_rank, mesh.all().all_gather(LossSum{result.loss, result.targets}));
    std::vector<LossSum> losses(static_cast<std::size_t>(mesh.shards()));
    for (int shard = 0; LossSum& loss : losses)
      loss =
          by_rank[static_cast<std::size_t>(mesh.first_rank(mesh.pipeline().size() - 1, shard++))];
    return losses;
  }

  // The shards divide the batches.
  Result<std::vector<LossSum>> losses_of(
      std::size_t count, const std::function<Result<data::Batch>(std::size_t)>& batch_at) const {
    const auto shard = static_cast<std::size_t>(replica_.mesh().shard());
    std::vector<LossSum> losses;
    while (losses.size() < count) {
      TESON_TRY(const auto batch, batch_at(std::min(losses.size() + shard, count - 1)));
      TESON_TRY(const auto some, pass({batch}));
      append(losses, some);
    }
    losses.resize(count);
    return losses;
  }

  // A model that may be bound to the batch's shape gets a row as often as that takes.
  int copies() const {
    const bool takes_any = job::is_built_in(config_) && !replica_.mesh().is_model_parallel();
    return takes_any || !config_.data.function.empty() ? 1 : config_.batch.sequences;
  }

  Result<data::Batch> alone(const RowPlace& place) const {
    TESON_TRY(data::Batch batch, replica_.samples().read(step(), place.lane, place.microbatch));
    // DatasetBatches.training, in Python, takes such a number for one row of the microbatch.
    if (!config_.data.dataset.empty())
      batch.microbatch += static_cast<std::uint32_t>((place.row + 1) * config_.batch.microbatches);
    if (batch.tokens.empty()) return batch;
    batch.rows = static_cast<std::size_t>(copies());
    const auto row = static_cast<std::size_t>(place.row);
    for (std::vector<std::int64_t>* const values : {&batch.tokens, &batch.positions}) {
      for (std::size_t i = 0; i < values->size(); ++i)
        (*values)[i] = (*values)[row * batch.width + i % batch.width];
      values->resize(std::min(values->size(), batch.rows * batch.width));
    }
    batch.samples.assign(batch.rows, data::SampleId(batch.samples[row]));
    return batch;
  }

  Result<nlohmann::ordered_json> documents(const RowPlace& place) const {
    const train::Samples& samples = replica_.samples();
    TESON_TRY(const data::Batch row, alone(place));
    TESON_TRY(const auto excerpts,
              data::excerpts_of(*samples.corpus(), *samples.sampler(), row.samples.front()));
    // A module of the user's may never have met a masked target.
    const bool can_mask = job::is_built_in(config_) || samples.corpus()->train().masked() ||
                          config_.model.module == job::transformers_module;
    TESON_TRY(const auto losses, losses_of(can_mask ? excerpts.size() : 0, [&](std::size_t index) {
                return with_targets_in(excerpts[index], row);
              }));
    auto found = nlohmann::ordered_json::array();
    for (std::size_t i = 0; i < excerpts.size(); ++i) {
      const data::Excerpt& excerpt = excerpts[i];
      if (can_mask && losses[i].targets == 0) continue;
      auto& json = found.emplace_back(nlohmann::ordered_json{{"text", excerpt.text}});
      if (!excerpt.file.empty())
        json.update({{"file", excerpt.file}, {excerpt.unit, excerpt.number}});
      if (can_mask) json.update(losses[i].json(copies()));
    }
    return found;
  }

  static data::Batch with_targets_in(const data::Excerpt& excerpt, data::Batch batch) {
    for (std::size_t i = 0; std::int64_t& token : batch.tokens) {
      const std::size_t column = i++ % batch.width;
      if (column < excerpt.first || column >= excerpt.first + excerpt.tokens)
        token = std::min(token, ~token);
    }
    return batch;
  }

  const train::Replica& replica_;
  const job::Config& config_;
  train::Array gradient_;
};

Result<void> explain_step(const train::Replica& replica, int replica_index, const float* sum) {
  const job::Config& config = replica.config();
  const StepExplainer explainer(replica);
  nlohmann::ordered_json findings;
  TESON_TRY(findings["parameters"], explainer.parameters(sum));
  // Only its function knows what a batch of data.function consists of.
  const int rows = config.data.function.empty() ? config.batch.sequences : 1;
  std::vector<RowPlace> places;
  for (int lane = replica_index; lane < config.batch.lanes; lane += config.cluster.replicas) {
    TESON_TRY(findings["lanes"][std::to_string(lane)], explainer.lane(lane));
    for (int i = 0; i < config.batch.microbatches * rows; ++i)
      places.push_back({lane, i / rows, i % rows});
  }
  TESON_TRY(findings["samples"], explainer.samples(places));
  if (!replica.group().leads()) return {};
  return write_file_atomic(
      job::run_dir(config) / job::findings_folder / fmt::format("replica-{}.json", replica_index),
      dump_json(findings));
}

}  // namespace

Result<void> run_replay_loop(train::Trainer& trainer, train::Replica& replica, int replica_index,
                             std::int64_t step) {
  while (true) {
    const bool is_wanted = replica.state().step + 1 == step;
    if (is_wanted) trainer.request_stop();
    TESON_TRY(const auto committed, trainer.commit());
    if (!committed) return {};
    if (is_wanted) {
      TESON_TRY_VOID(explain_step(replica, replica_index, committed->sum));
      TESON_TRY_VOID(trainer.wait_for_replicas());
    }
    TESON_TRY_VOID(trainer.applied(
        replica.optimizer().apply(committed->sum, committed->sum_of_squares, committed->tokens)));
  }
}

}  // namespace teson::worker

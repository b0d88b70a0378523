// A job's steps in the calling process, for teson/training/debug.py. Sampler, engine, lane tree and
// optimizer are a worker's; there are no peers, votes or checkpoints.
#include <cstddef>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include <nlohmann/json.hpp>

#include "python/engines/make_engine.h"
#include "teson/base/clock.h"
#include "teson/job/config_keys.h"
#include "teson/job/python_batches.h"
#include "teson/job/run_folder.h"
#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/train/step/lane_gradients.h"
#include "teson/worker/evaluator.h"
#include "teson/worker/first_state.h"

namespace teson::python {

class DebugRun {
 public:
  Result<nlohmann::json> load(const std::filesystem::path& folder) {
    TESON_TRY(config_, job::load_config(job::RunPaths{folder}.config()));
    return nlohmann::json::parse(job::python_settings(config_));
  }

  /// `dataset_size`: 0 without data.dataset.
  Result<nlohmann::json> build(const TesonModule& module, std::int64_t dataset_size) {
    if (dataset_size > 0) {
      config_.data.dataset_size = dataset_size;
      TESON_TRY(const auto length, job::length_of_epochs(config_, dataset_size));
      config_.train.steps = length.steps;
    }
    const auto make = [&](const job::Config& config, std::size_t) {
      return make_engine(config, module);
    };
    TESON_TRY(replica_, train::Replica::create(config_, job::prepared_dir(config_), make, group_));
    TESON_TRY_VOID(load_state());
    gradients_.emplace(replica_->arrays(), replica_->shard().buffer().elements(),
                       replica_->waves());
    return nlohmann::json{{"step", replica_->state().step}, {"steps", config_.train.steps}};
  }

  /// Answers the fields of metrics.jsonl that one process has.
  Result<nlohmann::json> step() {
    const Instant began = now();
    gradients_->clear();
    for (int lane = 0; lane < replica_->waves(); ++lane) {
      float* const buffer = gradients_->begin_lane();
      TESON_TRY(const auto computed, replica_->lanes().compute(lane, buffer, [] {}));
      replica_->shard().buffer().write_totals(computed.totals, buffer);
      gradients_->finish_lane(lane);
    }
    const float* const sum = gradients_->parts().front();
    train::Optimizer& optimizer = replica_->optimizer();
    TESON_TRY(const double squares, optimizer.sum_of_squares(sum));
    TESON_TRY(const auto applied, optimizer.apply(sum, squares, job::tokens_per_step(config_)));
    TESON_TRY_VOID(replica_->store().weights_changed());
    const train::TrainingState& state = replica_->state();
    const double seconds = to_seconds(now() - began);
    return nlohmann::json{{"step", state.step},
                          {"loss", applied.loss},
                          {"tokens", state.tokens},
                          {"tokens_per_s", static_cast<double>(applied.tokens) / seconds},
                          {"learning_rate", applied.learning_rate},
                          {"gradient_norm", applied.gradient_norm},
                          {"seconds", seconds},
                          {"skipped", applied.skipped}};
  }

  Result<nlohmann::json> finish() {
    nlohmann::json end = {{"tokens", replica_->state().tokens}, {"val_loss", nullptr}};
    TESON_TRY(end["weights_sha256"], replica_->shard().weights_sha256([] {}));
    if (!job::has_validation(config_)) return end;
    // The only rank's shard is the whole model. On a CPU it is already where the pass reads it.
    const float* const master = replica_->store().master(replica_->shard().pieces().front());
    const auto read = [&](std::size_t first, std::span<float> into) {
      if (into.data() != master + first) replica_->arrays().read(master + first, into);
      return Result<void>();
    };
    TESON_TRY(const auto losses, worker::validation_losses(config_, replica_->samples().corpus(),
                                                           replica_->engine(), read));
    end["val_loss"] = losses.front();
    return end;
  }

 private:
  Result<void> load_state() {
    const std::filesystem::path start = job::run_dir(config_) / "start";
    if (std::filesystem::is_symlink(start)) {
      TESON_TRY(const auto saved, checkpoint::Reader::open(std::filesystem::read_symlink(start)));
      return train::load_checkpoint(*replica_, saved);
    }
    return worker::load_first_state(config_, *replica_);
  }

  job::Config config_;
  train::Group group_;
  std::unique_ptr<train::Replica> replica_;
  std::optional<train::LaneGradients> gradients_;
};

namespace {

// The result, or an object with the `error`, as JSON. The text lives until the next call.
template <typename Call>
const char* answer_of(const Call& call) {
  nlohmann::json json;
  try {
    const Result<nlohmann::json> result = call();
    json = result ? *result : nlohmann::json{{"error", result.error().message}};
  } catch (const std::exception& error) {
    json = {{"error", error.what()}};
  }
  return (answer() = json.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace)).c_str();
}

}  // namespace
}  // namespace teson::python

using teson::python::DebugRun;

/// It is never freed: the caller may keep tensors that are views of its weights and gradients.
TESON_EXPORT DebugRun* teson_debug_new() {
  return new DebugRun;
}

TESON_EXPORT const char* teson_debug_load(DebugRun* run, const char* folder) {
  return teson::python::answer_of([&] { return run->load(folder); });
}

TESON_EXPORT const char* teson_debug_build(DebugRun* run, const TesonModule* module,
                                           std::int64_t dataset_size) {
  return teson::python::answer_of([&] { return run->build(*module, dataset_size); });
}

TESON_EXPORT const char* teson_debug_step(DebugRun* run) {
  return teson::python::answer_of([&] { return run->step(); });
}

TESON_EXPORT const char* teson_debug_finish(DebugRun* run) {
  return teson::python::answer_of([&] { return run->finish(); });
}

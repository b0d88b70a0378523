#include "teson/worker/evaluator.h"

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <fstream>
#include <future>
#include <optional>
#include <utility>

#include <sys/resource.h>

#include "teson/base/url.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/checkpoint/files.h"
#include "teson/checkpoint/manifest.h"
#include "teson/data/job_data.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::worker {
namespace {

// Beside a busy worker it has a tenth of a processor.
constexpr int low_priority = 10;

class EvaluatorActor final : public job::Evaluator {
 public:
  EvaluatorActor(std::string run_dir, std::string prepared, train::MakeEngine make_engine)
      : paths_{std::move(run_dir)},
        prepared_(std::move(prepared)),
        make_engine_(std::move(make_engine)) {
    // Where memory runs out, the kernel ends this process and no worker.
    std::ofstream("/proc/self/oom_score_adj") << 1000;
  }

  Result<std::vector<double>> evaluate(const std::string& checkpoint,
                                       bool training_goes_on) override {
    // A thread each time: one that has lowered its priority may not raise it again.
    return std::async(std::launch::async,
                      [&] {
                        if (training_goes_on) ::setpriority(PRIO_PROCESS, 0, low_priority);
                        return is_url(checkpoint) ? measure_in_bucket(checkpoint)
                                                  : measure(checkpoint);
                      })
        .get();
  }

 private:
  Result<void> build() {
    TESON_TRY(config_, job::load_config(paths_.config()));
    if (job::has_corpus(config_)) {
      TESON_TRY(corpus_, data::open_prepared(prepared_));
    }
    TESON_TRY(engine_, make_engine_(config_, corpus_ ? corpus_->tokenizer().vocabulary_size() : 0));
    return {};
  }

  Result<std::vector<double>> measure(const std::string& path) {
    if (!engine_) TESON_TRY_VOID(build());
    TESON_TRY(const auto checkpoint, checkpoint::Reader::open(path));
    const auto elements = static_cast<std::uint64_t>(engine_->layout().elements);
    if (checkpoint.section_bytes("weights") != elements * sizeof(float))
      return fail(ErrorKind::invalid, "'" + path + "' holds the weights of another model");
    const auto read = [&](std::size_t first, std::span<float> into) {
      return checkpoint.read("weights", first * sizeof(float), std::as_writable_bytes(into));
    };
    return validation_losses(config_, corpus_ ? &*corpus_ : nullptr, *engine_, read);
  }

  // The controller does not wait for a bucket, so what it does for a folder is done here.
  Result<std::vector<double>> measure_in_bucket(const std::filesystem::path& path) {
    auto loss = measure(path);
    if (checkpoint::is_present(path / checkpoint::manifest_file_name) == false)
      return loss ? loss : fail(ErrorKind::aborted, "the checkpoint was removed meanwhile");
    if (loss && config_.checkpoint.keep_best > 0)
      TESON_TRY_VOID(checkpoint::record_validation_loss(path, loss->front()));
    return loss;
  }

  const job::RunPaths paths_;
  const std::string prepared_;
  const train::MakeEngine make_engine_;
  job::Config config_;
  std::optional<data::PreparedCorpus> corpus_;
  std::unique_ptr<train::Engine> engine_;
};

template <typename Evaluate>
Result<double> mean_loss(const job::Config& config, const data::ValidationSet* set,
                         const Evaluate& evaluate) {
  const std::uint32_t batches =
      set != nullptr ? set->batches() : static_cast<std::uint32_t>(config.train.evaluate_batches);
  double loss = 0;
  double targets = 0;
  for (std::uint32_t index = 0; index < batches; ++index) {
    // For batches that Python makes, `step` is the index. Those past its last one count 0.
    data::Batch batch = train::batch_without_tokens(config.batch, index);
    if (set != nullptr) {
      TESON_TRY(batch, set->read(index));
    }
    TESON_TRY(const train::PassResult result, evaluate(batch));
    loss += result.loss;
    targets += result.targets;
  }
  if (targets > 0) return loss / targets;
  return fail(ErrorKind::invalid,
              "the validation data that is measured has nothing to learn, such as an answer; "
              "raise train.evaluate_batches or data.validation_fraction");
}

}  // namespace

Result<std::vector<double>> validation_losses(const job::Config& config,
                                              const data::PreparedCorpus* corpus,
                                              const train::Engine& engine, train::ReadFloats read) {
  TESON_TRY(const auto evaluate,
            engine.backend().open_evaluation(engine, config.cluster, std::move(read)));
  std::optional<data::ValidationSet> whole;
  if (corpus != nullptr) {
    TESON_TRY(whole, data::validation_set(config, *corpus));
  }
  std::vector<double> losses;
  TESON_TRY(losses.emplace_back(), mean_loss(config, whole ? &*whole : nullptr, evaluate));
  if (corpus == nullptr) return losses;
  for (const auto& part : data::validation_parts(config, *corpus))
    losses.push_back(part ? mean_loss(config, &*part, evaluate).value_or(NAN) : NAN);
  return losses;
}

std::unique_ptr<job::Evaluator> evaluator(std::string run_dir, std::string prepared,
                                          train::MakeEngine make_engine) {
  return std::make_unique<EvaluatorActor>(std::move(run_dir), std::move(prepared),
                                          std::move(make_engine));
}

}  // namespace teson::worker

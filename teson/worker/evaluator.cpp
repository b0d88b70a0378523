#include "teson/worker/evaluator.h"

#include <cstddef>
#include <cstdint>
#include <fstream>
#include <future>
#include <optional>
#include <utility>

#include <sys/resource.h>

#include "teson/checkpoint/checkpoint.h"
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

  Result<double> evaluate(const std::string& checkpoint, bool training_goes_on) override {
    // A thread each time: one that has lowered its priority may not raise it again.
    return std::async(std::launch::async,
                      [&] {
                        if (training_goes_on) ::setpriority(PRIO_PROCESS, 0, low_priority);
                        return measure(checkpoint);
                      })
        .get();
  }

 private:
  Result<void> build() {
    TESON_TRY(config_, job::load_config(paths_.config()));
    if (job::has_corpus(config_)) {
      TESON_TRY(corpus_, data::open_prepared(prepared_));
      TESON_TRY(batches_, data::validation_set(config_, *corpus_));
    }
    TESON_TRY(engine_, make_engine_(config_, corpus_ ? corpus_->tokenizer().vocabulary_size() : 0));
    return {};
  }

  // Without tokens, `step` is the index of a batch that Python makes. Those past its last count 0.
  Result<data::Batch> read(std::uint32_t number) const {
    if (batches_) return batches_->read(number);
    data::Batch batch;
    batch.rows = static_cast<std::size_t>(config_.batch.sequences);
    batch.width = static_cast<std::size_t>(config_.batch.sequence_length) + 1;
    batch.step = number;
    return batch;
  }

  Result<double> measure(const std::string& path) {
    if (!engine_) TESON_TRY_VOID(build());
    TESON_TRY(const auto checkpoint, checkpoint::Reader::open(path));
    const auto elements = static_cast<std::uint64_t>(engine_->layout().elements);
    if (checkpoint.section_bytes("weights") != elements * sizeof(float))
      return fail(ErrorKind::invalid, "'" + path + "' holds the weights of another model");
    TESON_TRY_VOID(engine_->evaluate_with([&](std::size_t first, std::span<float> into) {
      return checkpoint.read("weights", first * sizeof(float), std::as_writable_bytes(into));
    }));
    double loss = 0;
    double targets = 0;
    const std::uint32_t batches =
        batches_ ? batches_->batches() : static_cast<std::uint32_t>(config_.train.evaluate_batches);
    for (std::uint32_t number = 0; number < batches; ++number) {
      TESON_TRY(const data::Batch batch, read(number));
      TESON_TRY(const float sum, engine_->loss(batch));
      loss += sum;
      targets += engine_->targets(batch);
    }
    if (targets > 0) return loss / targets;
    return fail(ErrorKind::invalid,
                "the validation data that is measured has nothing to learn, such as an answer; "
                "raise train.evaluate_batches or data.validation_fraction");
  }

  const job::RunPaths paths_;
  const std::string prepared_;
  const train::MakeEngine make_engine_;
  job::Config config_;
  std::optional<data::PreparedCorpus> corpus_;
  std::optional<data::ValidationSet> batches_;
  std::unique_ptr<train::Engine> engine_;
};

}  // namespace

std::unique_ptr<job::Evaluator> evaluator(std::string run_dir, std::string prepared,
                                          train::MakeEngine make_engine) {
  return std::make_unique<EvaluatorActor>(std::move(run_dir), std::move(prepared),
                                          std::move(make_engine));
}

}  // namespace teson::worker

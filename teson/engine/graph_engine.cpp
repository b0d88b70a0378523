#include "teson/engine/graph_engine.h"

#include <cstddef>
#include <cstdint>
#include <exception>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include <malloc.h>

#include "teson/data/batch.h"
#include "teson/engine/final_gradients.h"
#include "teson/engine/parallel/model_part.h"
#include "teson/engine/streamed_weights.h"
#include "teson/graph/buckets.h"
#include "teson/graph/capture.h"
#include "teson/graph/executor.h"
#include "teson/graph/find_not_finite.h"
#include "teson/graph/loops.h"
#include "teson/graph/passes.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {
namespace {

Error suggest_eager(const Error& error) {
  return {error.kind,
          error.message + "; train.engine = \"eager\" runs models without capturing them"};
}

class GraphEngine final : public TorchEngine {
 public:
  GraphEngine(const job::TrainSection& settings, std::unique_ptr<FlatParameters> parameters,
              LossSum loss_sum, bool streams)
      : TorchEngine(settings, std::move(parameters)),
        debug_(settings.engine == job::EngineKind::debug),
        streams_(streams),
        loss_sum_(std::move(loss_sum)) {}

  std::string execution_class() const override {
    const bool own = !debug_ && graph::loops() != nullptr;
    return TorchEngine::execution_class() +
           (own ? std::string(", own kernels for ") + graph::loops()->name : "");
  }

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    return run(batch, PassKind::training, gradient);
  }
  Result<float> add_and_report_gradient(const data::Batch& batch, float* gradient,
                                        train::GradientListener& listener) override {
    return run(batch, PassKind::training, gradient, &listener);
  }
  Result<void> forward(const data::Batch& batch) override {
    return run(batch, PassKind::stage_forward).map([](float) {});
  }
  Result<float> loss(const data::Batch& batch) override { return run(batch, PassKind::evaluation); }

  Result<void> parallelize(const job::Config& config, const train::ReplicaMesh& mesh) override {
    return become_part(config, mesh, loss_sum_);
  }
  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) override {
    if (part() != nullptr) TESON_TRY_VOID(part()->connect(parts.arrays));
    return Engine::make_store(parts);
  }

  Result<std::span<std::byte>> share(std::vector<std::int64_t> cuts,
                                     train::PassBuckets& buckets) override {
    if (debug_) return TorchEngine::share(std::move(cuts), buckets);
    cuts_ = std::move(cuts);
    buckets_ = &buckets;
    return parameters().compute_weights();
  }

  Result<void> evaluate_with(const train::ReadFloats& read) override {
    if (!streams_) return TorchEngine::evaluate_with(read);
    streamed_.emplace(parameters(), read);
    TESON_TRY_VOID(share(streamed_->cuts(), *streamed_));
    return {};
  }

 private:
  struct Pass {
    std::unique_ptr<graph::Executor> executor;
    std::optional<FinalGradients> finals;
    // Where weights or gradients are shared: what it says, and the buckets that it gathers.
    std::vector<graph::BucketEvent> events;
    std::vector<std::size_t> gathered;
  };

  // NOLINTNEXTLINE(misc-no-recursion): once, for a stage's forward half
  Result<float> run(const data::Batch& batch, PassKind kind, float* gradient = nullptr,
                    train::GradientListener* listener = nullptr) {
    if (kind == PassKind::training && part() != nullptr && part()->lacks_forward())
      TESON_TRY_VOID(forward(batch));
    TESON_TRY(const at::Tensor input, TorchEngine::input(batch, kind != PassKind::evaluation));
    // The backward half comes first, since its memory can serve both.
    if (kind == PassKind::stage_forward) TESON_TRY_VOID(pass_for(input, PassKind::training));
    TESON_TRY(const Pass* const pass, pass_for(input, kind));
    seed(batch);
    if (part() == nullptr) return execute(pass, input, gradient, listener);
    TESON_TRY_VOID(part()->begin(input, kind, *pass->executor));
    TESON_TRY(const float loss, execute(pass, input, gradient, listener));
    TESON_TRY_VOID(part()->end(kind));
    return loss;
  }

  Result<float> execute(const Pass* pass, const at::Tensor& input, float* gradient,
                        train::GradientListener* listener) {
    if (debug_) return graph::run_checked(*pass->executor, input.const_data_ptr(), gradient);
    if (buckets_ != nullptr) return run_in_buckets(*pass, input.const_data_ptr(), gradient);
    if (listener == nullptr) return pass->executor->run(input.const_data_ptr(), gradient);
    FinalGradients::Run finals(*pass->finals, *listener);
    return pass->executor->run(input.const_data_ptr(), gradient, [&](const graph::Node& node) {
      finals.after(node);
      return Result<void>();
    });
  }

  Result<float> run_in_buckets(const Pass& pass, const void* tokens, float* gradient) {
    auto event = pass.events.begin();
    std::span<const std::size_t> gathered = pass.gathered;
    const auto tell_until = [&](std::int64_t node) -> Result<void> {
      for (; event != pass.events.end() && event->after <= node; ++event)
        TESON_TRY_VOID(tell(pass, *event, gathered));
      return {};
    };
    TESON_TRY_VOID(tell_until(-1));
    const graph::Node* const first = pass.executor->graph().nodes.data();
    return pass.executor->run(tokens, gradient,
                              [&](const graph::Node& node) { return tell_until(&node - first); });
  }

  // `gathered`: from now on.
  Result<void> tell(const Pass& pass, const graph::BucketEvent& event,
                    std::span<const std::size_t>& gathered) {
    switch (event.kind) {
      case graph::BucketEvent::Kind::gather:
        return buckets_->gather(std::exchange(gathered, gathered.subspan(1)),
                                lookup_of(*pass.executor, event));
      case graph::BucketEvent::Kind::scatter:
        return buckets_->scatter(event.bucket);
      case graph::BucketEvent::Kind::drop:
        buckets_->drop(event.bucket);
    }
    return {};
  }

  static std::optional<train::Lookup> lookup_of(const graph::Executor& executor,
                                                const graph::BucketEvent& event) {
    if (event.lookup < 0) return std::nullopt;
    const graph::Graph& graph = executor.graph();
    const auto& arguments = graph.nodes[static_cast<std::size_t>(event.lookup)].arguments;
    const at::Tensor rows = executor.tensor(arguments[1].values[0]).contiguous();
    const auto* const first = rows.const_data_ptr<std::int64_t>();
    return train::Lookup{
        .rows = {first, first + rows.numel()},
        .columns = static_cast<std::size_t>(graph.at(arguments[0].values[0]).sizes[1])};
  }

  Result<const Pass*> pass_for(const at::Tensor& input, PassKind kind) {
    Pass& pass = passes_[{input.sizes().vec(), kind}];
    if (pass.executor != nullptr) return &pass;
    TESON_TRY(pass.executor, make_executor(input, kind));
    pass.finals.emplace(pass.executor->graph(), layout());
    if (buckets_ != nullptr) {
      pass.events = graph::bucket_events(pass.executor->graph(), cuts_);
      for (const graph::BucketEvent& event : pass.events)
        if (event.kind == graph::BucketEvent::Kind::gather) pass.gathered.push_back(event.bucket);
    }
    return &pass;
  }

  Result<std::unique_ptr<graph::Executor>> make_executor(const at::Tensor& input, PassKind kind) {
    TESON_TRY(auto captured, part() != nullptr
                                 ? part()->take_graph(input, kind)
                                 : compile(settings(), parameters(), loss_sum_, input,
                                           kind == PassKind::training, graph::Target::cpu));
    graph::ExecutorOptions options;
    if (part() != nullptr) options.communicate = part()->communicator();
    if (frozen() != nullptr) {
      options.frozen = frozen()->pages;
      options.frozen_position = std::ssize(parameters().compute_weights());
    }
    for (const auto& [batches, other] : passes_) {
      const graph::Executor* const executor = other.executor.get();
      if (executor && (!options.shares_with || executor->bytes() > options.shares_with->bytes()))
        options.shares_with = executor;
    }
    return graph::Executor::create(std::move(captured), parameters().compute_weights().data(),
                                   options)
        .map_error(suggest_eager);
  }

  bool debug_;
  bool streams_;
  LossSum loss_sum_;
  // By input shape and kind. A job has two or three of them.
  std::map<std::tuple<std::vector<std::int64_t>, PassKind>, Pass> passes_;
  std::vector<std::int64_t> cuts_;
  train::PassBuckets* buckets_ = nullptr;
  std::optional<StreamedWeights> streamed_;
};

}  // namespace

std::unique_ptr<train::Engine> graph_engine(const job::TrainSection& settings,
                                            std::unique_ptr<FlatParameters> parameters,
                                            LossSum loss_sum, bool streams) {
  return std::make_unique<GraphEngine>(settings, std::move(parameters), std::move(loss_sum),
                                       streams);
}

Result<graph::Graph> capture_pass(const FlatParameters& parameters, const LossSum& loss_sum,
                                  const at::Tensor& input, bool training, graph::Target target) {
  const auto loss = [&](const at::Tensor& tokens) { return loss_sum(tokens, training); };
  TESON_TRY(auto captured, graph::capture(parameters.captured(), input, loss, training));
  captured.target = target;
  return captured;
}

Result<graph::Graph> compile(const job::TrainSection& settings, const FlatParameters& parameters,
                             const LossSum& loss_sum, const at::Tensor& input, bool training,
                             graph::Target target) {
  TESON_TRY(auto captured,
            capture_pass(parameters, loss_sum, input, training, target).map_error(suggest_eager));
  TESON_TRY_VOID(graph::run_passes(captured, passes_left_out(settings)).map_error(suggest_eager));
  // Memory in which operators were tried lies between small things that stay.
  ::malloc_trim(0);
  return captured;
}

std::vector<std::string> passes_left_out(const job::TrainSection& settings) {
  std::vector<std::string> names;
  // To find a fault, each of libtorch's operators is to be seen.
  if (settings.engine == job::EngineKind::debug) names = graph::own_kernel_passes();
  if (settings.recompute != job::Recompute::full) names.emplace_back("recompute_blocks");
  return names;
}

}  // namespace teson::engine

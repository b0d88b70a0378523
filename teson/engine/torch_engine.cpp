#include "teson/engine/torch_engine.h"

#include <algorithm>
#include <utility>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/TensorOperators.h>
#include <ATen/Version.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/stack.h>
#include <c10/util/Exception.h>
#include <fmt/format.h>
#include <malloc.h>
#include <torch/version.h>

#include "teson/base/check.h"
#include "teson/base/processor.h"
#include "teson/data/batch.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/device_engine.h"
#include "teson/engine/devices.h"
#include "teson/engine/eager_engine.h"
#include "teson/engine/graph_engine.h"
#include "teson/engine/parallel/model_part.h"
#include "teson/graph/first_line.h"
#include "teson/graph/parallel_for.h"
#include "teson/profile/scope.h"

namespace teson::engine {
namespace {

// Of our own operations and their order. Raise it with every change that gives other bits.
constexpr int arithmetic_version = 7;

// What libtorch chooses its products by, besides the vector instructions that it names itself.
std::string processor_class(job::Compute compute) {
  std::string text;
#if defined(__x86_64__)
  if (__builtin_cpu_is("amd")) text += " of AMD";
  if (compute != job::Compute::bf16) return text;
  if (has_bf16_tiles()) {
    text += " with AMX";
  } else if (__builtin_cpu_supports("avx512bf16")) {
    text += " with bf16";
  }
#else
  (void)compute;
#endif
  return text;
}

}  // namespace

TorchEngine::TorchEngine(const job::TrainSection& settings,
                         std::unique_ptr<FlatParameters> parameters,
                         std::optional<c10::Device> device)
    : settings_(settings),
      parameters_(std::move(parameters)),
      device_(device.value_or(parameters_->device())) {}

TorchEngine::~TorchEngine() = default;

Result<void> TorchEngine::become_part(const job::Config& config, const train::ReplicaMesh& mesh,
                                      LossSum loss_sum) {
  TESON_TRY(ModelSplit split, ModelSplit::create(config, tensor_plan_, *parameters_));
  TESON_TRY(auto own, split.parameters(mesh.pipeline().rank(), mesh.tensor().rank()));
  const auto capture = [target = device_.is_cpu() ? graph::Target::cpu : graph::Target::gpu,
                        loss = std::move(loss_sum)](const FlatParameters& whole,
                                                    const at::Tensor& input) {
    return capture_pass(whole, loss, input, /*training=*/true, target);
  };
  auto whole = std::exchange(parameters_, std::move(own));
  part_ = std::make_unique<ModelPart>(std::move(whole), std::move(split), *parameters_, capture,
                                      passes_left_out(settings_), mesh, device_);
  if (used_) used_ = part_->used();
  return {};
}

const train::Partition* TorchEngine::partition() const {
  return part_ ? &part_->partition() : nullptr;
}

std::string TorchEngine::execution_class() const {
  if (!device_.is_cpu())
    return fmt::format("arithmetic {}, {}", arithmetic_version, device_class(device_));
  return fmt::format("arithmetic {}, libtorch {}, {}{}, {} thread{}", arithmetic_version,
                     TORCH_VERSION, at::get_cpu_capability(), processor_class(settings_.compute),
                     settings_.threads, settings_.threads == 1 ? "" : "s");
}

void TorchEngine::seed(const data::Batch& batch) const {
  at::manual_seed(train::random_seed(batch, settings_.seed));
  if (random_state_.defined())
    at::Generator(at::detail::getDefaultCPUGenerator()).set_state(random_state_);
}

Result<at::Tensor> TorchEngine::input(const data::Batch& batch, bool training) {
  try {
    if (!make_input_) return input_of(batch);
    const profile::Scope scope(profile::Label{.name = "data loading"});
    random_state_.reset();
    seed(batch);
    TESON_TRY(Input made, make_input_(batch, training));
    random_state_ = at::detail::getDefaultCPUGenerator().get_state();
    targets_ = made.targets;
    return std::move(made.tensor);
  } catch (const std::exception& error) {
    return from_torch("reading a batch", error);
  }
}

Result<void> TorchEngine::draw(std::int64_t begin, std::int64_t end) {
  try {
    parameters_->draw(begin, end);
    return {};
  } catch (const std::exception& error) {
    return from_torch("drawing the first weights", error);
  }
}

std::vector<std::span<std::byte>> TorchEngine::weight_pages() {
  if (!device_.is_cpu()) return {};
  const auto elements = static_cast<std::size_t>(parameters_->elements());
  const std::span<std::byte> master =
      std::as_writable_bytes(std::span(parameters_->weights(), elements));
  const std::span<std::byte> read = parameters_->compute_weights();
  if (read.data() == master.data()) return {master};
  return {master, read};
}

// Newton and Schulz' iteration, with the coefficients of Jordan et al.
Result<void> TorchEngine::orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) {
  try {
    const at::NoGradGuard no_gradients;
    const at::Tensor place = tensor_at(device_, matrix, {rows, columns});
    at::Tensor x = rows > columns ? place.t() : place;
    x = x / x.norm().clamp_min(1e-7);
    for (int i = 0; i < 5; ++i) {
      const at::Tensor square = x.matmul(x.t());
      x = 3.4445 * x + (-4.7750 * square + 2.0315 * square.matmul(square)).matmul(x);
    }
    place.copy_(rows > columns ? x.t() : x);
    return {};
  } catch (const std::exception& error) {
    return from_torch("Muon's step", error);
  }
}

void TorchEngine::parallel_for(std::int64_t count,
                               const std::function<void(std::int64_t, std::int64_t)>& work) {
  graph::parallel_for(count, 1, work);
}

std::unique_ptr<train::Arrays> TorchEngine::make_arrays() {
  return device_.is_cpu() ? Engine::make_arrays() : device_arrays(*this, device_);
}

Result<std::unique_ptr<train::Engine>> make_engine(
    const job::Config& config, const std::vector<model::NamedParameter>& parameters,
    LossSum loss_sum, FlatParameters::Draw draw, c10::Device device) {
  const bool bf16 = config.train.compute == job::Compute::bf16;
  TESON_TRY(auto flat,
            FlatParameters::create(parameters, bf16 ? at::kBFloat16 : at::kFloat, std::move(draw)));
  // The module's own weights were freed one by one, in pieces too small for anything to come.
  ::malloc_trim(0);
  if (config.train.engine == job::EngineKind::eager || !flat->device().is_cpu())
    return eager_engine(config.train, std::move(flat), std::move(loss_sum));
  if (!device.is_cpu()) return device_engine(config, std::move(flat), std::move(loss_sum), device);
  const bool is_sharded =
      config.cluster.workers_per_lane() > 1 ||
      (config.cluster.shards > 1 && config.cluster.share == job::Share::weights);
  return graph_engine(config.train, std::move(flat), std::move(loss_sum), is_sharded);
}

// A graph runs no hooks: what they saw during its capture holds for all its passes.
Result<std::unique_ptr<train::Engine>> make_engine_that_reports_use(
    const job::Config& config, const std::vector<model::NamedParameter>& parameters,
    LossSum loss_sum, FlatParameters::Draw draw, c10::Device device) {
  const auto used = std::make_shared<std::vector<std::uint8_t>>();
  const auto watched = [used, loss = std::move(loss_sum)](const at::Tensor& input, bool training) {
    if (training) std::ranges::fill(*used, 0);
    return loss(input, training);
  };
  TESON_TRY(auto engine, make_engine(config, parameters, watched, std::move(draw), device));
  for (const model::NamedParameter& parameter : parameters) {
    if (parameter.frozen) continue;
    parameter.tensor.register_hook([used, i = used->size()](const at::Tensor& gradient) {
      if (gradient.defined()) (*used)[i] = 1;
    });
    used->push_back(0);
  }
  dynamic_cast<TorchEngine&>(*engine).report_use(used);
  return engine;
}

c10::Device module_device(const job::TrainSection& settings, c10::Device device) {
  return settings.engine == job::EngineKind::eager ? device : c10::kCPU;
}

at::Tensor input_of(const data::Batch& batch) {
  const auto view = [&](const std::vector<std::int64_t>& numbers) {
    return at::from_blob(
        const_cast<std::int64_t*>(numbers.data()),  // NOLINT(*-const-cast)
        {static_cast<std::int64_t>(batch.rows), static_cast<std::int64_t>(batch.width)}, at::kLong);
  };
  if (batch.positions.empty()) return view(batch.tokens);
  TESON_CHECK(batch.positions.size() == batch.tokens.size(), batch.positions.size(),
              batch.tokens.size());
  return at::stack({view(batch.tokens), view(batch.positions)});
}

Failure from_torch(std::string_view what, const std::exception& error) {
  const bool is_full = dynamic_cast<const c10::OutOfMemoryError*>(&error) != nullptr;
  return fail(ErrorKind::failed,
              fmt::format("{}: {}{}", what, graph::first_line(error),
                          is_full ? ". Lower batch.sequences and raise batch.lanes, or use "
                                    "bf16 or FSDP: `teson plan` finds a layout that fits"
                                  : ""));
}

}  // namespace teson::engine

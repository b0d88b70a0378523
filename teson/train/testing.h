#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <utility>

#include "teson/base/check.h"
#include "teson/train/engine.h"

namespace teson::train::test {

/// One thread, and no Muon.
inline HostKernels serial_kernels() {
  return {.parallel_for = [](std::int64_t count, const auto& work) { work(0, count); },
          .orthogonalize = [](float*, std::int64_t, std::int64_t) -> Result<void> {
            return fail(ErrorKind::unimplemented, "no matrices here");
          }};
}

/// A model in fp32 whose pass is a function.
struct SmallModel {
  job::ParameterTable parameters;
  Model::Draw draw{};  ///< unset: the weights start at zero
  std::function<Result<PassResult>(const PassCall& call)> run;
  Gathers gathers = Gathers::never;
  bool shares_memory = false;  ///< see host_backend
};

/// Without a `backend`, it runs in host memory.
inline std::unique_ptr<Engine> engine_of(const SmallModel& small,
                                         std::unique_ptr<Backend> backend = nullptr) {
  struct FunctionPass final : Pass {
    explicit FunctionPass(SmallModel of) : model(std::move(of)) {}
    PassTraits traits() const override { return {.gathers = model.gathers}; }
    Result<PassResult> run(const PassCall& call) override { return model.run(call); }
    SmallModel model;
  };
  return std::make_unique<Engine>(
      std::make_shared<Model>(small.parameters, Model::Dtypes(), small.draw),
      std::make_unique<FunctionPass>(small),
      backend ? std::move(backend) : host_backend("small", serial_kernels(), small.shares_memory));
}

inline const float* floats_of(std::span<const std::byte> weights) {
  return reinterpret_cast<const float*>(weights.data());
}

// These use an engine on the CPU without a store.

inline void publish(const Engine& engine) {
  engine.model().publish(0, engine.layout().elements);
}
inline void load(const Engine& engine) {
  const Result<void> loaded = engine.model().load(0, engine.layout().elements);
  TESON_CHECK(loaded.has_value());
  publish(engine);
}
inline Result<float> add_gradient(const Engine& engine, const data::Batch& batch, float* gradient) {
  return engine.pass()
      .run({.batch = batch, .weights = engine.model().weights(), .gradient = gradient})
      .map([](const PassResult& result) { return result.loss; });
}
inline Result<float> loss(const Engine& engine, const data::Batch& batch) {
  return engine.pass()
      .run({.batch = batch, .kind = PassKind::evaluation, .weights = engine.model().weights()})
      .map([](const PassResult& result) { return result.loss; });
}

}  // namespace teson::train::test

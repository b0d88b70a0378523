#include "python/engines/host_engine.h"

#include <atomic>
#include <cstddef>
#include <new>
#include <utility>
#include <vector>

#include <dlfcn.h>
#include <nlohmann/json.hpp>

#include "teson/base/pages.h"
#include "teson/data/batch.h"

namespace teson::python {
namespace {

// libtorch's own threads, if it has those of GNU's OpenMP: Python has loaded them by now.
void parallel(unsigned threads, void (*work)(void*), void* data) {
  using Start = void (*)(void (*)(void*), void*, unsigned, unsigned);
  static const auto start = reinterpret_cast<Start>(::dlsym(RTLD_DEFAULT, "GOMP_parallel"));
  if (start == nullptr || threads == 1) return work(data);
  start(work, data, threads, 0);
}

class HostEngine final : public train::Engine {
 public:
  static Result<std::unique_ptr<train::Engine>> create(const job::Config& config,
                                                       const TesonModule& module) {
    if (!module.build(job::python_settings(config).c_str()))
      return fail(ErrorKind::invalid, answer());
    auto engine = std::unique_ptr<HostEngine>(new HostEngine(config, module));
    std::vector<std::int64_t> offsets;
    for (const auto& entry : nlohmann::json::parse(answer())) {
      const auto name = entry.at("name").get<std::string>();
      auto shape = entry.at("shape").get<std::vector<std::int64_t>>();
      if (entry.at("averaged")) {
        engine->layout_.add_averaged(name, std::move(shape));
      } else {
        engine->layout_.add(name, std::move(shape), entry.at("decay"));
      }
      offsets.push_back(engine->layout_.entries.back().offset);
    }
    engine->used_.resize(offsets.size());
    const auto elements = static_cast<std::size_t>(engine->layout_.elements);
    try {
      engine->pages_ = allocate_pages(elements * sizeof(float));
    } catch (const std::bad_alloc&) {
      return fail(ErrorKind::invalid, "no memory for the weights");
    }
    engine->weights_ = {reinterpret_cast<float*>(engine->pages_.get()), elements};
    if (!module.place(engine->weights(), offsets.data(), engine->layout_.elements))
      return fail(ErrorKind::invalid, answer());
    engine->class_ = answer();
    return engine;
  }

  std::string execution_class() const override { return class_; }
  const train::FlatLayout& layout() const override { return layout_; }
  float* weights() override { return weights_.data(); }
  // The module's parameters are views.
  void publish(std::int64_t, std::int64_t) override {}
  std::vector<std::span<std::byte>> weight_pages() override {
    return {std::as_writable_bytes(weights_)};
  }

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    return run(batch, gradient);
  }
  Result<float> loss(const data::Batch& batch) override { return run(batch, nullptr); }
  double targets(const data::Batch&) const override { return targets_; }
  std::span<const std::uint8_t> used() const override { return used_; }

  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) override {
    if (!module_.orthogonalize(matrix, rows, columns)) return fail(ErrorKind::failed, answer());
    return {};
  }

  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override {
    // Results do not depend on who does what: whoever is free takes the next one.
    struct Shared {
      const std::function<void(std::int64_t, std::int64_t)>& work;
      std::int64_t count;
      std::atomic<std::int64_t> next = 0;
    } shared{work, count};
    parallel(
        threads_,
        [](void* data) {
          auto& all = *static_cast<Shared*>(data);
          for (std::int64_t i = all.next++; i < all.count; i = all.next++)
            all.work(i, i + 1);
        },
        &shared);
  }

 private:
  HostEngine(const job::Config& config, const TesonModule& module)
      : module_(module),
        seed_(config.train.seed),
        threads_(static_cast<unsigned>(config.train.threads)) {}

  Result<float> run(const data::Batch& batch, float* gradient) {
    TesonPass pass{.tokens = batch.tokens.empty() ? nullptr : batch.tokens.data(),
                   .positions = batch.positions.empty() ? nullptr : batch.positions.data(),
                   .rows = static_cast<std::int64_t>(batch.rows),
                   .width = static_cast<std::int64_t>(batch.width),
                   .step = static_cast<std::int64_t>(batch.step),
                   .lane = static_cast<std::int32_t>(batch.lane),
                   .microbatch = static_cast<std::int32_t>(batch.microbatch),
                   .seed = train::random_seed(batch, seed_),
                   .gradient = gradient,
                   .loss = 0,
                   .targets = 0,
                   .used = used_.data()};
    if (!module_.run(&pass)) return fail(ErrorKind::failed, answer());
    targets_ = pass.targets;
    return pass.loss;
  }

  TesonModule module_;
  std::uint64_t seed_;
  unsigned threads_;
  std::string class_;
  train::FlatLayout layout_;
  std::shared_ptr<std::byte[]> pages_;
  std::span<float> weights_;  ///< in these
  double targets_ = 0;
  std::vector<std::uint8_t> used_;
};

}  // namespace

Result<std::unique_ptr<train::Engine>> host_engine(const job::Config& config,
                                                   const TesonModule& module) {
  return HostEngine::create(config, module);
}

}  // namespace teson::python

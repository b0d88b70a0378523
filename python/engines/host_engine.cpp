#include "python/engines/host_engine.h"

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <new>
#include <optional>
#include <utility>
#include <vector>

#include <dlfcn.h>

#include "teson/base/pages.h"
#include "teson/train/frozen_weights.h"

namespace teson::python {
namespace {

// libtorch's own threads, if it has those of GNU's OpenMP: Python has loaded them by now.
void parallel(unsigned threads, void (*work)(void*), void* data) {
  using Start = void (*)(void (*)(void*), void*, unsigned, unsigned);
  static const auto start = reinterpret_cast<Start>(::dlsym(RTLD_DEFAULT, "GOMP_parallel"));
  if (start == nullptr || threads == 1) {
    work(data);
  } else {
    start(work, data, threads, 0);
  }
}

// In an evaluator it is its own PassBuckets, which reads each bucket from the checkpoint.
class HostEngine final : public train::Engine, private train::PassBuckets {
 public:
  /// Throws std::bad_alloc.
  HostEngine(const job::Config& config, PythonModule module)
      : module_(std::move(module)),
        threads_(static_cast<unsigned>(config.train.threads)),
        streams_(shards_weights(config)),
        pages_(allocate_pages(size_of(layout()) * sizeof(float))),
        frozen_pages_(allocate_pages(size_of(module_.frozen_layout()) * module_.frozen_width())),
        weights_(reinterpret_cast<float*>(pages_.get()), size_of(layout())) {
    frozen_.layout = module_.frozen_layout();
    frozen_.pages = {frozen_pages_.get(), size_of(frozen_.layout) * module_.frozen_width()};
    frozen_.load = [this](std::int64_t begin, std::int64_t end) {
      return draw(layout().elements + begin, layout().elements + end);
    };
  }

  Result<void> place() { return module_.place("cpu", weights_.data(), frozen_.pages.data()); }

  std::string execution_class() const override { return module_.execution_class(); }
  const train::FlatLayout& layout() const override { return module_.layout(); }
  float* weights() override { return weights_.data(); }
  // The module's parameters are views.
  void publish(std::int64_t, std::int64_t) override {}
  Result<void> draw(std::int64_t begin, std::int64_t end) override;
  std::vector<std::span<std::byte>> weight_pages() override {
    return {std::as_writable_bytes(weights_)};
  }
  const train::FrozenWeights* frozen() const override {
    return frozen_.pages.empty() ? nullptr : &frozen_;
  }

  Result<std::span<std::byte>> share(std::vector<std::int64_t> cuts,
                                     train::PassBuckets& buckets) override {
    cuts_ = std::move(cuts);
    buckets_ = &buckets;
    return std::as_writable_bytes(weights_);
  }
  Result<void> evaluate_with(const train::ReadFloats& read) override {
    if (!streams_) return Engine::evaluate_with(read);
    read_ = read;
    cuts_ = layout().buckets({});
    if (frozen() != nullptr) cuts_ = train::join_buckets(cuts_, frozen_.layout.buckets({}));
    buckets_ = this;
    return {};
  }

  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    return run(batch, gradient);
  }
  Result<float> add_and_report_gradient(const data::Batch& batch, float* gradient,
                                        train::GradientListener& listener) override {
    const TesonListener handle{.listener = listener, .layout = layout()};
    return module_.run(batch, true, gradient, nullptr, &handle);
  }
  Result<float> loss(const data::Batch& batch) override { return run(batch, nullptr); }
  double targets(const data::Batch&) const override { return module_.targets(); }
  std::span<const std::uint8_t> used() const override { return module_.used(); }

  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) override {
    return module_.orthogonalize(matrix, rows, columns);
  }
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override;

 private:
  static std::size_t size_of(const train::FlatLayout& layout) {
    return static_cast<std::size_t>(layout.elements);
  }
  // Here and in draw(), frozen elements are counted on from layout().elements.
  std::span<std::byte> memory(std::int64_t begin, std::int64_t end) const;

  Result<float> run(const data::Batch& batch, float* gradient) {
    if (buckets_ == nullptr) return module_.run(batch, gradient != nullptr, gradient, nullptr);
    TesonBuckets buckets{.collectives = *buckets_, .cuts = cuts_};
    return module_.run(batch, gradient != nullptr, gradient, &buckets);
  }

  Result<void> gather(std::span<const std::size_t> buckets,
                      const std::optional<train::Lookup>&) override {
    const std::int64_t begin = cuts_[buckets.front()], end = cuts_[buckets.front() + 1];
    if (begin >= layout().elements) return draw(begin, end);
    return read_(static_cast<std::size_t>(begin), {weights() + begin, weights() + end});
  }
  void drop(std::size_t bucket) override { clear_pages(memory(cuts_[bucket], cuts_[bucket + 1])); }
  Result<void> scatter(std::size_t) override { return {}; }

  PythonModule module_;
  unsigned threads_;
  bool streams_;
  std::shared_ptr<std::byte[]> pages_, frozen_pages_;
  std::span<float> weights_;
  train::FrozenWeights frozen_;
  std::vector<std::int64_t> cuts_;
  train::PassBuckets* buckets_ = nullptr;
  train::ReadFloats read_;
};

std::span<std::byte> HostEngine::memory(std::int64_t begin, std::int64_t end) const {
  const auto first = static_cast<std::size_t>(begin), count = static_cast<std::size_t>(end - begin);
  if (first < weights_.size()) return std::as_writable_bytes(weights_.subspan(first, count));
  const std::size_t width = module_.frozen_width();
  return frozen_.pages.subspan((first - weights_.size()) * width, count * width);
}

Result<void> HostEngine::draw(std::int64_t begin, std::int64_t end) {
  const std::size_t trained = layout().entries.size();
  for (std::size_t i = 0; i < module_.offsets().size(); ++i) {
    const auto& entry = i < trained ? layout().entries[i] : frozen_.layout.entries[i - trained];
    const std::int64_t offset = module_.offsets()[i];
    const std::int64_t first = std::max(begin, offset);
    const std::int64_t last = std::min(end, offset + entry.elements);
    const std::size_t width = i < trained ? sizeof(float) : module_.frozen_width();
    if (first < last) TESON_TRY_VOID(module_.draw(i, first - offset, memory(first, last), width));
  }
  return {};
}

void HostEngine::parallel_for(std::int64_t count,
                              const std::function<void(std::int64_t, std::int64_t)>& work) {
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

}  // namespace

Result<std::unique_ptr<train::Engine>> host_engine(const job::Config& config,
                                                   const TesonModule& module) {
  TESON_TRY(auto built, PythonModule::build(config, module));
  try {
    auto engine = std::make_unique<HostEngine>(config, std::move(built));
    TESON_TRY_VOID(engine->place());
    return engine;
  } catch (const std::bad_alloc&) {
    return fail(ErrorKind::invalid, "no memory for the weights");
  }
}

}  // namespace teson::python

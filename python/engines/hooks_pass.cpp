#include "python/engines/hooks_pass.h"

#include <algorithm>
#include <atomic>
#include <map>
#include <new>
#include <utility>
#include <vector>

#include <dlfcn.h>
#include <nlohmann/json.hpp>

#include "python/engines/make_engine.h"
#include "python/engines/transfers.h"
#include "teson/data/batch.h"
#include "teson/profile/scope.h"
#include "teson/train/sharding/pass_experts.h"
#include "teson/train/state/routing.h"

namespace teson::python {
namespace {

Result<void> checked(bool succeeded, ErrorKind kind) {
  return succeeded ? Result<void>() : fail(kind, answer());
}

// On libtorch's own threads, if it has those of GNU's OpenMP: Python has loaded them by now.
// Results do not depend on who does what, so whoever is free takes the next item.
void on_torch_threads(int threads, std::int64_t count,
                      const std::function<void(std::int64_t, std::int64_t)>& work) {
  using Start = void (*)(void (*)(void*), void*, unsigned, unsigned);
  static const auto start = reinterpret_cast<Start>(::dlsym(RTLD_DEFAULT, "GOMP_parallel"));
  if (start == nullptr || threads == 1) return work(0, count);
  std::atomic<std::int64_t> next = 0;
  auto take_items = [&] {
    for (std::int64_t i = next++; i < count; i = next++)
      work(i, i + 1);
  };
  start([](void* items) { (*static_cast<decltype(take_items)*>(items))(); }, &take_items,
        static_cast<unsigned>(threads), 0);
}

Result<std::shared_ptr<train::Model>> build_model(const job::Config& config,
                                                  const TesonModule& module,
                                                  const nlohmann::json& layout) {
  job::ParameterTable table;
  for (const auto& entry : layout.at("parameters")) {
    table.push_back({entry.at("name").get<std::string>(),
                     entry.at("shape").get<std::vector<std::int64_t>>(),
                     job::parameter_kind(entry.at("kind").get<std::string>()).value()});
    table.back().stays_with_owner = entry.value("stays_with_owner", false);
  }
  const auto draw = [module](std::size_t entry, std::int64_t first, std::span<float> into) {
    return checked(
        module.draw(static_cast<std::int64_t>(entry), first, std::ssize(into), into.data()),
        ErrorKind::invalid);
  };
  // Otherwise autocast rounds the trained weights.
  const auto trained = layout.at("bf16_weights") == true ? job::Compute::bf16 : job::Compute::fp32;
  try {
    return std::make_shared<train::Model>(
        std::move(table), train::Model::Dtypes{trained, config.train.compute}, draw);
  } catch (const std::bad_alloc&) {
    return fail(ErrorKind::invalid, "no memory for the weights");
  }
}

class HooksPass final : public train::Pass {
 public:
  using PointStorage = decltype(HooksDevice::point_storage);
  /// `point` is empty on a CPU, where the parameters stay in the model's own arrays.
  HooksPass(const TesonModule& module, std::shared_ptr<const train::Model> model,
            std::uint64_t seed, PointStorage point, std::vector<std::size_t> experts)
      : module_(module),
        model_(std::move(model)),
        seed_(seed),
        point_(std::move(point)),
        storages_(model_->parameters().size()),
        stored_(storages_.size()),
        used_(model_->layout().entries.size()),
        experts_(std::move(experts)),
        routing_(train::routing_elements(experts_)) {}

  Result<void> place(const std::string& device);
  train::PassTraits traits() const override {
    return {.execution_class = class_,
            .gathers = train::Gathers::on_demand,
            .reports_use = true,
            .experts = experts_};
  }
  Result<train::PassResult> run(const train::PassCall& call) override;

 private:
  // Calls found(entry, address) for the parameters in elements [begin, end), which `memory` holds.
  void locate(std::int64_t begin, std::int64_t end, const void* memory, const auto& found) const {
    // NOLINTNEXTLINE(*-const-cast): libtorch has no storages that are read-only
    auto* const bytes = static_cast<std::byte*>(const_cast<void*>(memory));
    if (bytes == nullptr) return;
    for (auto at = entries_.lower_bound(begin); at != entries_.end() && at->first < end; ++at)
      found(at->second,
            bytes + static_cast<std::size_t>(at->first - begin) * model_->width_at(begin));
  }
  void locate(const train::WholeWeights& weights, const auto& found) const {
    const std::int64_t trained = model_->layout().elements;
    locate(0, trained, weights.trained.data(), found);
    locate(trained, trained + model_->frozen_layout().elements, weights.frozen.data(), found);
  }

  TesonModule module_;
  std::shared_ptr<const train::Model> model_;
  std::uint64_t seed_;
  PointStorage point_;
  std::multimap<std::int64_t, std::size_t> entries_;  // by offset
  std::vector<void*> storages_, stored_;
  std::vector<std::uint8_t> used_;
  std::vector<std::size_t> experts_;
  std::vector<float> routing_;
  std::string class_;
};

Result<void> HooksPass::place(const std::string& device) {
  std::vector<std::int64_t> offsets;
  for (const job::Parameter& parameter : model_->parameters()) {
    entries_.emplace(parameter.offset, offsets.size());
    offsets.push_back(parameter.offset);
  }
  std::vector<void*> addresses(offsets.size());
  if (!point_) locate(model_->weights(), [&](std::size_t i, void* at) { addresses[i] = at; });
  TesonPlace place{.device = device.c_str(),
                   .offsets = offsets.data(),
                   .addresses = addresses.data(),
                   .storages = storages_.data(),
                   .stored = stored_.data()};
  TESON_TRY_VOID(checked(module_.place(&place), ErrorKind::invalid));
  class_ = answer();
  return {};
}

Result<train::PassResult> HooksPass::run(const train::PassCall& call) {
  const auto point = [this](std::size_t i, void* address) { point_(stored_[i], address); };
  if (point_) locate(call.weights, point);
  const data::Batch& batch = call.batch;
  TesonPass pass{.tokens = batch.tokens.empty() ? nullptr : batch.tokens.data(),
                 .positions = batch.positions.empty() ? nullptr : batch.positions.data(),
                 .rows = static_cast<std::int64_t>(batch.rows),
                 .width = static_cast<std::int64_t>(batch.width),
                 .step = static_cast<std::int64_t>(batch.step),
                 .lane = static_cast<std::int32_t>(batch.lane),
                 .microbatch = static_cast<std::int32_t>(batch.microbatch),
                 .seed = train::random_seed(batch, seed_),
                 .training = call.kind == train::PassKind::training,
                 .gradient = call.gradient,
                 .used = used_.data(),
                 .routing = routing_.data(),
                 .shard = call.experts != nullptr ? call.experts->parts.group.rank() : -1,
                 .is_first = call.experts != nullptr && call.experts->is_first,
                 .is_last = call.experts != nullptr && call.experts->is_last};
  std::optional<TesonBuckets> buckets;
  if (call.buckets != nullptr) {
    const std::vector<std::int64_t>& cuts = call.sharding->cuts;
    const auto on_gathered = [&](std::size_t bucket) {
      locate(cuts[bucket], cuts[bucket + 1], call.buckets->transient_weights(bucket), point);
    };
    pass.buckets = &buckets.emplace(*call.buckets, on_gathered, call.experts);
    pass.cuts = cuts.data();
    pass.bucket_count = std::ssize(cuts) - 1;
  }
  std::optional<TesonListener> listener;
  if (call.listener != nullptr) pass.listener = &listener.emplace(*call.listener, model_->layout());
  profile::Recorder* const recorder = profile::current();
  const auto recording = recorder ? record_operators(*recorder, *model_, storages_) : nullptr;
  const bool succeeded = module_.run(&pass);
  // The loss of another rank is no fault of the model's, whatever Python has made of it.
  if (buckets && buckets->error) return fail(*buckets->error);
  TESON_TRY_VOID(checked(succeeded, pass.is_refused ? ErrorKind::invalid : ErrorKind::failed));
  return train::PassResult{pass.loss, pass.targets, pass.samples, used_, routing_};
}

// No exception may reach ctypes, and no collective may follow one that has failed.
int attempt_in(TesonBuckets& buckets, const std::function<Result<void>()>& call) {
  if (buckets.error) return 0;
  const Result<void> done = train::attempt(call);
  if (done) return 1;
  // libtorch appends a stack trace.
  const std::string& message = done.error().message;
  buckets.error = Error{done.error().kind, message.substr(0, message.find('\n'))};
  return 0;
}

}  // namespace

Result<std::unique_ptr<train::Engine>> hooks_engine(const job::Config& config,
                                                    const TesonModule& module,
                                                    std::optional<HooksDevice> device) {
  TESON_TRY_VOID(checked(module.build(job::python_settings(config).c_str()), ErrorKind::invalid));
  const auto layout = nlohmann::json::parse(answer());
  TESON_TRY(auto model, build_model(config, module, layout));
  if (!device) {
    const auto orthogonalize = [module](float* matrix, std::int64_t rows, std::int64_t columns) {
      return checked(module.orthogonalize(matrix, rows, columns), ErrorKind::failed);
    };
    const auto parallel_for = std::bind_front(on_torch_threads, config.train.threads);
    device = {"cpu", train::host_backend("", {parallel_for, orthogonalize}), {}};
  }
  auto pass = std::make_unique<HooksPass>(module, model, config.train.seed, device->point_storage,
                                          layout.value("experts", std::vector<std::size_t>()));
  TESON_TRY_VOID(pass->place(device->name));
  return std::make_unique<train::Engine>(std::move(model), std::move(pass),
                                         std::move(device->backend));
}

}  // namespace teson::python

TESON_EXPORT void teson_report_final(const TesonListener* to, std::size_t entry) {
  to->listener.on_final_entry(to->layout, entry);
}

/// Brackets the making of a batch, so that a profile does not count its operators as the model's.
TESON_EXPORT void teson_set_loading(bool is_loading) {
  using namespace teson::profile;
  static Scope loading;
  loading =
      is_loading ? Scope(Label{.name = "data loading", .style = Label::Style::opaque}) : Scope();
}

// These return 1 for success. See train::PassBuckets.

TESON_EXPORT int teson_gather(TesonBuckets* buckets, const std::size_t* wanted, std::size_t count) {
  return teson::python::attempt_in(*buckets, [&] {
    return buckets->collectives.gather({wanted, count}, std::nullopt).map([&] {
      buckets->on_gathered(*wanted);
    });
  });
}

TESON_EXPORT int teson_drop(TesonBuckets* buckets, std::size_t bucket) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    buckets->collectives.drop(bucket);
    return {};
  });
}

TESON_EXPORT int teson_open_gradient(TesonBuckets* buckets, std::size_t bucket, float** gradient) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    TESON_TRY(*gradient, buckets->collectives.open_gradient(bucket));
    return {};
  });
}

TESON_EXPORT int teson_scatter(TesonBuckets* buckets, std::size_t bucket) {
  return teson::python::attempt_in(*buckets, [&] { return buckets->collectives.scatter(bucket); });
}

// The same for train::PassExperts.

/// `all`: see gather_json. It lives until the next answer.
TESON_EXPORT int teson_experts_meet(TesonBuckets* buckets, const char* own, const char** all) {
  using namespace teson::python;
  return attempt_in(*buckets, [&]() -> teson::Result<void> {
    TESON_TRY(answer(), gather_json(buckets->experts->parts.group, own));
    *all = answer().c_str();
    return {};
  });
}

TESON_EXPORT int teson_experts_start(TesonBuckets* buckets, const TesonTransfer* transfers,
                                     std::size_t count) {
  return teson::python::attempt_in(*buckets, [&] {
    return teson::python::start_transfers(*buckets->experts->exchange, {transfers, count});
  });
}

TESON_EXPORT int teson_experts_wait(TesonBuckets* buckets) {
  return teson::python::attempt_in(*buckets, [&] { return buckets->experts->exchange->wait(); });
}

TESON_EXPORT int teson_experts_shard(TesonBuckets* buckets, std::size_t bucket,
                                     TesonExpertShard* into) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    const teson::train::PassExperts::Shard shard = buckets->experts->shard(bucket);
    *into = {shard.weights.data, shard.weights.width, shard.sum, into->cuts};
    std::ranges::copy(shard.cuts, into->cuts);
    return {};
  });
}

TESON_EXPORT int teson_experts_summed(TesonBuckets* buckets, std::size_t bucket) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    buckets->experts->on_summed(bucket);
    return {};
  });
}

#include "tests/passes/module_stand_in.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include <nlohmann/json.hpp>

#include "python/engines/make_engine.h"
#include "teson/engine/device/device_arrays.h"

TESON_EXPORT int teson_gather(TesonBuckets* buckets, const std::size_t* wanted, std::size_t count);
TESON_EXPORT int teson_drop(TesonBuckets* buckets, std::size_t bucket);
TESON_EXPORT int teson_open_gradient(TesonBuckets* buckets, std::size_t bucket, float** gradient);
TESON_EXPORT int teson_scatter(TesonBuckets* buckets, std::size_t bucket);

namespace teson::python {
namespace {

// The ranks of a test are threads.
thread_local ModuleStandIn stand_in;
thread_local std::vector<at::Tensor> placed;
thread_local std::vector<std::int64_t> placed_offsets;

bool is_frozen_entry(std::size_t entry) {
  return stand_in.values[entry].kind == job::ParameterKind::frozen;
}

bool build_stand_in(const char*) {
  nlohmann::json layout;
  for (const model::NamedParameter& parameter : stand_in.values) {
    layout.push_back({{"name", parameter.name},
                      {"kind", is_frozen_entry(layout.size()) ? "frozen" : "trained"},
                      {"shape", parameter.tensor.sizes().vec()}});
  }
  answer() = nlohmann::json{{"parameters", layout}, {"bf16_weights", false}}.dump();
  return true;
}

bool place_stand_in(TesonPlace* place) {
  placed.clear();
  placed_offsets.assign(place->offsets, place->offsets + stand_in.values.size());
  for (std::size_t i = 0; i < stand_in.values.size(); ++i) {
    placed.push_back(engine::tensor_at(c10::Device(place->device), place->addresses[i],
                                       stand_in.values[i].tensor.sizes(),
                                       is_frozen_entry(i) ? stand_in.compute : at::kFloat));
    place->storages[i] = place->stored[i] = placed.back().storage().unsafeGetStorageImpl();
  }
  answer() = "stand-in";
  return true;
}

bool draw_stand_in(std::int64_t entry, std::int64_t first, std::int64_t count, float* into) {
  stand_in.draw(static_cast<std::size_t>(entry), first, {into, static_cast<std::size_t>(count)});
  return true;
}

bool run_stand_in(TesonPass* pass) {
  std::vector<at::Tensor> leaves(placed.size());
  const auto within = [](std::int64_t begin, std::int64_t end, const auto& work) {
    for (std::size_t i = 0; i < placed.size(); ++i)
      if (placed_offsets[i] >= begin && placed_offsets[i] < end) work(i);
  };
  const auto read = [&](std::size_t i) {
    leaves[i] = placed[i].to(stand_in.compute).clone().requires_grad_(!is_frozen_entry(i));
  };
  std::vector<std::size_t> buckets(static_cast<std::size_t>(pass->bucket_count));
  std::iota(buckets.begin(), buckets.end(), 0U);
  for (const std::size_t bucket : buckets) {
    if (teson_gather(pass->buckets, &buckets[bucket], buckets.size() - bucket) == 0) return false;
    within(pass->cuts[bucket], pass->cuts[bucket + 1], read);
    teson_drop(pass->buckets, bucket);
  }
  within(buckets.empty() ? 0 : pass->cuts[buckets.size()], INT64_MAX, read);
  const c10::Device device = placed.front().device();
  const at::Tensor tokens =
      engine::tensor_at(c10::kCPU, pass->tokens, {pass->rows, pass->width}, at::kLong);
  const at::Tensor loss = stand_in.loss(leaves, tokens.to(device));
  pass->loss = loss.item<float>();
  pass->targets = static_cast<double>(pass->rows * (pass->width - 1));
  if (!pass->training) return true;
  loss.backward();
  const auto add_to = [&](float* gradient, std::int64_t begin, std::int64_t end) {
    within(begin, end, [&](std::size_t i) {
      if (is_frozen_entry(i)) return;
      engine::tensor_at(device, gradient + (placed_offsets[i] - begin), leaves[i].sizes())
          .add_(leaves[i].grad());
      pass->used[i] = 1;
    });
  };
  if (buckets.empty()) add_to(pass->gradient, 0, INT64_MAX);
  for (std::size_t bucket = buckets.size(); bucket-- > 0;) {
    const std::int64_t begin = pass->cuts[bucket];
    const auto first = std::ranges::find(placed_offsets, begin) - placed_offsets.begin();
    if (is_frozen_entry(static_cast<std::size_t>(first))) continue;
    float* gradient = pass->gradient == nullptr ? nullptr : pass->gradient + begin;
    if (gradient == nullptr && teson_open_gradient(pass->buckets, bucket, &gradient) == 0)
      return false;
    add_to(gradient, begin, pass->cuts[bucket + 1]);
    if (teson_scatter(pass->buckets, bucket) == 0) return false;
  }
  return true;
}

}  // namespace

std::string& answer() {
  thread_local std::string text;
  return text;
}

Result<std::unique_ptr<train::Engine>> stand_in_engine(const job::Config& config,
                                                       ModuleStandIn module) {
  stand_in = std::move(module);
  return make_engine(config,
                     {build_stand_in, place_stand_in, draw_stand_in, run_stand_in, nullptr});
}

}  // namespace teson::python

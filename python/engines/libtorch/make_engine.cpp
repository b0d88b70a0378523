#include "python/engines/make_engine.h"

#include <string>
#include <utility>
#include <vector>

#include <c10/core/StorageImpl.h>

#include "teson/base/log.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/devices.h"
#include "teson/engine/eager_profile.h"
#include "teson/engine/torch_backend.h"

/// Which of this host's GPUs a script is to see. It does not touch their driver.
TESON_EXPORT int teson_choose_gpu(int count, const char* const* names) {
  return teson::engine::take_least_used("script-gpu", count,
                                        [names](int i) { return std::string(names[i]); });
}

namespace teson::python {

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config,
                                                   const TesonModule& module) {
  TESON_TRY(const c10::Device device, engine::take_device(config.train));
  if (device.is_cpu()) return hooks_engine(config, module);
  const auto point = [device](void* storage, void* memory) {
    static_cast<c10::StorageImpl*>(storage)->set_data_ptr_noswap({memory, device});
  };
  TESON_TRY(auto backend, engine::torch_backend(config, device));
  return hooks_engine(config, module, HooksDevice{device.str(), std::move(backend), point});
}

Result<ScriptDevice> open_script_device(const job::Config& config) {
  // The size of the model is not known yet; this one has the largest workspace.
  constexpr std::int64_t elements = std::int64_t{1} << 30;
  TESON_TRY(const c10::Device device, engine::claim_device(config.train));
  // A script needs only sums and digests, which have the same bits unfused.
  const auto fused = engine::ArrayKernels::load(device);
  if (fused) return ScriptDevice{device.str(), engine::device_arrays(device, elements, *fused)};
  const std::string& why = fused.error().message;
  log_warning("worker", "{}", why.substr(0, why.rfind(';')));
  return ScriptDevice{device.str(), engine::device_arrays(device, elements)};
}

std::shared_ptr<void> record_operators(profile::Recorder& recorder, const train::Model& model,
                                       std::span<void* const> storages) {
  std::vector<engine::EagerProfile::Parameter> parameters;
  for (const job::Parameter& parameter : model.parameters())
    parameters.push_back({.storage = storages[parameters.size()], .name = parameter.name});
  return std::make_shared<engine::EagerProfile>(recorder, parameters);
}

}  // namespace teson::python

#include "python/engines/make_engine.h"

#include <utility>
#include <vector>

#include <c10/core/StorageImpl.h>

#include "teson/engine/devices.h"
#include "teson/engine/eager_profile.h"
#include "teson/engine/torch_backend.h"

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

std::shared_ptr<void> record_operators(profile::Recorder& recorder, const train::Model& model,
                                       std::span<void* const> storages) {
  std::vector<engine::EagerProfile::Parameter> parameters;
  for (const job::Parameter& parameter : model.parameters())
    parameters.push_back({.storage = storages[parameters.size()], .name = parameter.name});
  return std::make_shared<engine::EagerProfile>(recorder, parameters);
}

}  // namespace teson::python

#include "python/engines/make_engine.h"

#include <vector>

#include "python/engines/host_engine.h"
#include "python/engines/libtorch/device_engine.h"
#include "teson/engine/devices.h"
#include "teson/engine/eager_profile.h"

namespace teson::python {

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config, std::size_t,
                                                   const TesonModule& module) {
  TESON_TRY(const c10::Device device, engine::take_device(config.train));
  return device.is_cpu() ? host_engine(config, module) : device_engine(config, module, device);
}

std::shared_ptr<void> record_operators(profile::Recorder& recorder, const PythonModule& module) {
  std::vector<engine::EagerProfile::Parameter> parameters;
  for (const train::FlatLayout* layout : {&module.layout(), &module.frozen_layout()}) {
    for (const train::FlatEntry& entry : layout->entries)
      parameters.push_back({.storage = module.storages()[parameters.size()], .name = entry.name});
  }
  return std::make_shared<engine::EagerProfile>(recorder, parameters);
}

}  // namespace teson::python

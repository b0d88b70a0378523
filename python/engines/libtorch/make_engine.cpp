#include "python/engines/make_engine.h"

#include "python/engines/host_engine.h"
#include "python/engines/libtorch/device_engine.h"
#include "teson/engine/devices.h"

namespace teson::python {

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config, std::size_t,
                                                   const TesonModule& module) {
  TESON_TRY(const c10::Device device, engine::take_device(config.train));
  return device.is_cpu() ? host_engine(config, module) : device_engine(config, module, device);
}

}  // namespace teson::python

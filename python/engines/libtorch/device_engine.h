#pragma once

#include <memory>

#include <c10/core/Device.h>

#include "python/engines/python_module.h"

namespace teson::python {

/// The hooks route on a device. Like engine::device_engine, it trains through make_store() and
/// evaluates through evaluate_with().
Result<std::unique_ptr<train::Engine>> device_engine(const job::Config& config,
                                                     const TesonModule& module, c10::Device device);

}  // namespace teson::python

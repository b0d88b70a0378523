#pragma once

#include <memory>

#include "python/engines/python_module.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"

namespace teson::python {

/// The hooks route on CPUs: Python computes on arrays in host memory. This needs no libtorch.
Result<std::unique_ptr<train::Engine>> host_engine(const job::Config& config,
                                                   const TesonModule& module);

}  // namespace teson::python

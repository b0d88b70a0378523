#include "python/engines/make_engine.h"

#include "python/engines/host_engine.h"

/// The torch release that rank_torch.so was built for, or an empty text if it was not built.
TESON_EXPORT const char* teson_torch_version() {
  return TESON_TORCH_VERSION;
}

namespace teson::python {

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config, std::size_t,
                                                   const TesonModule& module) {
  return host_engine(config, module);
}

}  // namespace teson::python

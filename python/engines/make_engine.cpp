#include "python/engines/make_engine.h"

#include <string>

#include "teson/profile/recorder.h"

/// The torch release that rank_torch.so was built for, or an empty text if it was not built.
TESON_EXPORT const char* teson_torch_version() {
  return TESON_TORCH_VERSION;
}

namespace teson::python {

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config,
                                                   const TesonModule& module) {
  return hooks_engine(config, module);
}

std::shared_ptr<void> record_operators(profile::Recorder& recorder, const train::Model&,
                                       std::span<void* const>) {
  const std::string version = TESON_TORCH_VERSION;
  recorder.note(
      "the Python model's operators are not recorded, and count as time between operators: that "
      "needs " +
      (version.empty() ? "a build of Tesón with libtorch"
                       : "torch " + version + ", which Tesón was built for"));
  return nullptr;
}

}  // namespace teson::python

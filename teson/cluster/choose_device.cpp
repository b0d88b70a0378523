#include "teson/cluster/choose_device.h"

#include <cstddef>
#include <filesystem>
#include <string>

#include <fmt/format.h>

#include "teson/cluster/installed_torch.h"
#include "teson/cluster/programs.h"
#include "teson/console/output.h"

namespace teson::cluster {
namespace {

// To load libtorch, which knows more, takes a second.
bool has_driver() {
  std::error_code code;
  return std::filesystem::exists("/dev/nvidiactl", code) ||
         std::filesystem::exists("/dev/kfd", code);
}

bool needs_processors(const job::Config& config) {
  const bool in_python = config.model.module.find(':') != std::string::npos;
  return in_python || config.train.engine == job::EngineKind::debug;
}

Result<void> find_device(job::Config& config, bool over_hosts) {
  using enum job::DeviceKind;
  auto& device = config.train.device;
  const bool is_wanted = device == cuda;
  if (device == cpu || needs_processors(config) || (!is_wanted && !has_driver())) {
    device = cpu;
    return {};
  }
  if (is_wanted && over_hosts) return {};
  TESON_TRY(const auto command, worker_command({"devices"}));
  TESON_TRY(std::string found, output_of(command));
  const std::size_t first_gpu = found.find("GPU 0: ");
  if (first_gpu != std::string::npos) {
    device = cuda;
    console::tell(found.substr(first_gpu) + "\n");
    return {};
  }
  device = cpu;
  if (!is_wanted) return {};
  for (std::size_t end = 0; (end = found.find('\n')) != std::string::npos;)
    found.replace(end, 1, ", ");
  return fail(
      ErrorKind::invalid,
      fmt::format("train.device = \"cuda\", and this machine has: {}. docs/gpu.md says what "
                  "it takes; without train.device, processors compute",
                  found));
}

}  // namespace

Result<void> choose_device(job::Config& config, bool over_hosts) {
  TESON_TRY_VOID(find_device(config, over_hosts));
  // What was chosen, or kept from before, may not be able to do all the rest.
  TESON_TRY_VOID(job::parse_config(job::to_toml(config), "the configuration"));
  return {};
}

}  // namespace teson::cluster

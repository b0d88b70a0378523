#include "teson/cluster/local_gpus.h"

#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <filesystem>
#include <sstream>
#include <vector>

#include <fmt/format.h>

namespace teson::cluster {

// To load libtorch, which knows more, takes a second.
bool has_gpu_driver() {
  std::error_code code;
  return std::getenv("TESON_DEVICE_PLUGIN") != nullptr ||
         std::filesystem::exists("/dev/nvidiactl", code) ||
         std::filesystem::exists("/dev/kfd", code);
}

int count_gpus(const std::string& devices) {
  int gpus = 0;
  while (devices.find(fmt::format("GPU {}: ", gpus)) != std::string::npos)
    ++gpus;
  return gpus;
}

std::optional<double> gpu_bytes_per_worker(std::string_view devices, int workers) {
  std::vector<double> sizes;
  std::istringstream lines{std::string(devices)};
  for (std::string line; std::getline(lines, line);) {
    if (!line.starts_with(fmt::format("GPU {}: ", sizes.size()))) continue;
    const std::size_t comma = line.rfind(", ");
    double gibibytes = 0;
    if (comma != std::string::npos && line.ends_with(" GiB"))
      std::from_chars(line.data() + comma + 2, line.data() + line.size(), gibibytes);
    if (gibibytes <= 0) return std::nullopt;
    sizes.push_back(gibibytes * (1 << 30));
  }
  if (sizes.empty()) return std::nullopt;
  const int gpus = std::min(workers, static_cast<int>(sizes.size()));
  const int sharing = (workers + gpus - 1) / gpus;
  return *std::min_element(sizes.begin(), sizes.begin() + gpus) / sharing;
}

}  // namespace teson::cluster

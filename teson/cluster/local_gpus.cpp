#include "teson/cluster/local_gpus.h"

#include <algorithm>
#include <charconv>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <sstream>
#include <vector>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/thread.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/launchers/kubernetes_objects.h"
#include "teson/cluster/programs.h"
#include "teson/data/installed_python.h"

namespace teson::cluster {
namespace {

// A driver may hang.
constexpr Duration listing_max = std::chrono::minutes(1);
// Torch may be on a shared file system.
constexpr Duration import_max = std::chrono::minutes(10);

std::optional<std::filesystem::path> listing_file() {
  std::error_code code;
  if (variable("JOB_COMPLETION_INDEX") != "0" || !std::filesystem::is_directory(pod_folder, code))
    return std::nullopt;
  return std::filesystem::path(pod_folder) / "gpus";
}

}  // namespace

// To load libtorch, which knows more, takes a second.
bool has_gpu_driver() {
  return std::getenv("TESON_DEVICE_PLUGIN") != nullptr || file_exists("/dev/nvidiactl") ||
         file_exists("/dev/kfd");
}

// It runs as a file, since the package's parent may hold another torch than the script's.
std::string gpu_check_script() {
  return data::python_package_parent() / "teson/common/gpu_check.py";
}

Result<std::string> describe_gpus(const std::string& python) {
  auto of_worker = ask_worker({"devices"});
  if (python.empty() || count_gpus(of_worker.value_or("")) > 0) return of_worker;
  auto of_python = output_of({python, gpu_check_script(), "list"}, "", now() + import_max);
  // The worker knows more about why there is no GPU.
  return of_worker && count_gpus(of_python.value_or("")) == 0 ? of_worker : of_python;
}

std::string list_gpus() {
  if (has_gpu_driver()) return ask_worker({"devices"}).value_or("");
  const auto file = listing_file();
  for (const Instant end = now() + listing_max; file && now() < end;
       sleep_for(std::chrono::milliseconds(100))) {
    if (const auto listing = read_file(*file)) return *listing;
  }
  return "";
}

void publish_pod_gpus() {
  const auto file = listing_file();
  if (!file || file_exists(*file)) return;
  (void)write_file_atomic(*file, ask_worker({"devices"}, listing_max).value_or(""));
}

int count_gpus(const std::string& devices) {
  int gpus = 0;
  while (contains(devices, fmt::format("GPU {}: ", gpus)))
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

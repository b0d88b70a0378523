#include "teson/hosts/local_gpus.h"

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <sstream>
#include <vector>

#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/ceil_div.h"
#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/thread.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

// A driver may hang.
constexpr Duration listing_max = std::chrono::minutes(1);
// Torch may be on a shared file system.
constexpr Duration import_max = std::chrono::minutes(10);

bool is_locked(const std::filesystem::path& device) {
  return ::access(device.c_str(), R_OK | W_OK) != 0 && errno == EACCES;
}

// ROCm opens /dev/kfd, and a render node for each GPU. A job may get only some of the GPUs.
std::optional<std::filesystem::path> locked_amd_file() {
  if (std::getenv("TESON_DEVICE_PLUGIN") != nullptr) return std::nullopt;
  if (!file_exists("/dev/kfd") || file_exists("/dev/nvidiactl")) return std::nullopt;
  if (is_locked("/dev/kfd")) return "/dev/kfd";
  std::optional<std::filesystem::path> locked;
  std::error_code code;
  for (const auto& entry : std::filesystem::directory_iterator("/dev/dri", code)) {
    if (!entry.path().filename().string().starts_with("renderD")) continue;
    if (!is_locked(entry.path())) return std::nullopt;
    locked = entry.path();
  }
  return locked;
}

}  // namespace

std::optional<std::string> locked_amd_gpus() {
  const auto file = locked_amd_file();
  struct stat status{};
  if (!file || ::stat(file->c_str(), &status) != 0) return std::nullopt;
  return fmt::format(
      "this user cannot open {0}, which belongs to group {1}. On Kubernetes, give --group {1}; "
      "elsewhere, add the user or the container to that group to use the AMD GPUs",
      file->string(), status.st_gid);
}

// To load libtorch, which knows more, takes a second.
bool has_gpu_driver() {
  return std::getenv("TESON_DEVICE_PLUGIN") != nullptr || file_exists("/dev/nvidiactl") ||
         file_exists("/dev/kfd");
}

// It runs as a file, since the package's parent may hold another torch than the script's.
std::string gpu_check_script() {
  return data::python_package_parent() / "teson/common/checks/gpu_check.py";
}

Result<std::string> describe_gpus(const std::string& python) {
  if (const auto locked = locked_amd_gpus()) return "no GPU: " + *locked;
  auto of_worker = ask_worker({"devices"});
  if (python.empty() || count_gpus(of_worker.value_or("")) > 0) return of_worker;
  auto of_python = output_of({python, gpu_check_script(), "list"}, "", now() + import_max);
  // The worker knows more about why there is no GPU.
  return of_worker && count_gpus(of_python.value_or("")) == 0 ? of_worker : of_python;
}

std::string list_gpus() {
  if (has_gpu_driver()) return ask_worker({"devices"}).value_or("");
  const auto file = own_launcher().gpu_listing();
  for (const Instant end = now() + listing_max; file && now() < end;
       sleep_for(std::chrono::milliseconds(100))) {
    if (const auto listing = read_file(*file)) return *listing;
  }
  return "";
}

void publish_gpus() {
  const auto file = own_launcher().gpu_listing();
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
  const int sharing = ceil_div(workers, gpus);
  return *std::min_element(sizes.begin(), sizes.begin() + gpus) / sharing;
}

}  // namespace teson::hosts

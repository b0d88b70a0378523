#include "teson/cluster/launchers/pod_gpus.h"

#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <string_view>
#include <system_error>

#include "teson/base/clock.h"
#include "teson/base/file.h"
#include "teson/base/thread.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/launchers/kubernetes_objects.h"
#include "teson/cluster/programs.h"

namespace teson::cluster {
namespace {

// A driver may hang.
constexpr Duration listing_max = std::chrono::minutes(1);

std::optional<std::filesystem::path> listing_file() {
  const char* const index = std::getenv("JOB_COMPLETION_INDEX");
  std::error_code code;
  if (index == nullptr || std::string_view(index) != "0" ||
      !std::filesystem::is_directory(pod_folder, code))
    return std::nullopt;
  return std::filesystem::path(pod_folder) / "gpus";
}

}  // namespace

void publish_pod_gpus() {
  const auto file = listing_file();
  if (std::error_code code; !file || std::filesystem::exists(*file, code)) return;
  (void)write_file_atomic(*file, ask_worker({"devices"}, listing_max).value_or(""));
}

std::optional<std::string> published_pod_gpus() {
  const auto file = listing_file();
  if (!file) return std::nullopt;
  for (const Instant end = now() + listing_max; now() < end;
       sleep_for(std::chrono::milliseconds(100))) {
    if (const auto listing = read_file(*file)) return *listing;
  }
  return "";
}

}  // namespace teson::cluster

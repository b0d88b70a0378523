#include "tests/test_device/counters.h"

#include <cstdio>
#include <filesystem>
#include <fstream>
#include <vector>

#include <c10/util/Exception.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include "tests/test_device/process_state.h"
#include "tests/test_device/test_device.h"

namespace teson::test_device {
namespace {

void publish(const Counters& counts) {
  const std::string folder = setting("FOLDER");
  if (folder.empty()) return;
  std::vector<std::string> groups;
  for (const auto& [scope, count] : counts.groups)
    groups.push_back(fmt::format(R"("{}": {})", scope, count));
  const std::string path = fmt::format("{}/{}.json", folder, ::getpid());
  const std::string temporary = path + ".tmp";
  std::ofstream file(temporary);
  file << fmt::format(R"({{"device_index": {}, "peak_bytes": {}, "pinned_peak_bytes": {}, )"
                      R"("nccl_peak_bytes": {}, "groups": {{{}}}}})",
                      counts.device_index, counts.peak_bytes, counts.pinned_peak_bytes,
                      counts.nccl_peak_bytes, fmt::join(groups, ", "));
  file.close();
  TORCH_CHECK(file.good(), "cannot write ", temporary, "; TESON_TEST_DEVICE_FOLDER must exist");
  // A rename over an existing file makes ext4 flush it; an exchange does not.
  if (::renameat2(AT_FDCWD, temporary.c_str(), AT_FDCWD, path.c_str(), RENAME_EXCHANGE) == 0) {
    std::filesystem::remove(temporary);
  } else {
    std::filesystem::rename(temporary, path);
  }
}

}  // namespace

void count_device_bytes(int device_index, std::ptrdiff_t change) {
  const Locked<Counters> counts;
  counts->device_index = device_index;
  counts->live_bytes += change;
  if (counts->live_bytes <= counts->peak_bytes) return;
  counts->peak_bytes = counts->live_bytes;
  publish(*counts);
}

void count_pinned_bytes(std::ptrdiff_t change) {
  const Locked<Counters> counts;
  counts->pinned_bytes += change;
  if (counts->pinned_bytes <= counts->pinned_peak_bytes) return;
  counts->pinned_peak_bytes = counts->pinned_bytes;
  publish(*counts);
}

void count_nccl_bytes(std::ptrdiff_t change) {
  const Locked<Counters> counts;
  counts->nccl_bytes += change;
  if (counts->nccl_bytes <= counts->nccl_peak_bytes) return;
  counts->nccl_peak_bytes = counts->nccl_bytes;
  publish(*counts);
}

int count_group(const std::string& scope) {
  const Locked<Counters> counts;
  const int number = ++counts->groups[scope];
  publish(*counts);
  return number;
}

void count_kernel(std::size_t bytes) {
  const Locked<Counters> counts;
  ++counts->fused_launches;
  counts->fused_bytes += bytes;
}

Counters counters() {
  return *Locked<Counters>();
}

void reset_peak() {
  const Locked<Counters> counts;
  counts->peak_bytes = counts->live_bytes;
  counts->pinned_peak_bytes = counts->pinned_bytes;
  publish(*counts);
}

}  // namespace teson::test_device

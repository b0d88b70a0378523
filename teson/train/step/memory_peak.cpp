#include "teson/train/step/memory_peak.h"

#include <cstdlib>
#include <string>
#include <string_view>

#include <sys/resource.h>

#include "teson/base/file.h"

namespace teson::train {
namespace {

// Memory that several processes may map, as far as this one does. 0 where the kernel does not say.
std::int64_t mapped_common_bytes() {
  constexpr std::string_view name = "RssShmem:";
  const std::string status = read_file("/proc/self/status").value_or("");
  const std::size_t line = status.find(name);
  if (line == std::string::npos) return 0;
  return 1024 * std::strtoll(status.c_str() + line + name.size(), nullptr, 10);
}

}  // namespace

std::int64_t memory_peak(std::size_t own_common) {
  rusage usage{};
  ::getrusage(RUSAGE_SELF, &usage);
  const std::int64_t peak = 1024 * static_cast<std::int64_t>(usage.ru_maxrss);
  if (own_common == 0) return peak;
  return peak - mapped_common_bytes() + static_cast<std::int64_t>(own_common);
}

}  // namespace teson::train

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/controller/control/bad_hosts.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view text(reinterpret_cast<const char*>(data), size);
  for (const auto& [host, entry] : teson::controller::parse_bad_hosts(text)) {
    if (host.empty() || host.find_first_of("\t\n") != std::string::npos) std::abort();
  }
  return 0;
}

#include "teson/reliability/infiniband_ports.h"

#include <algorithm>
#include <fstream>

#include <fmt/format.h>

namespace teson::reliability {
namespace {

constexpr Duration port_flap_max = std::chrono::seconds(10);
constexpr Duration port_probation = std::chrono::minutes(10);
constexpr auto times_downed_file = "counters/link_downed";

std::int64_t first_number_in(const std::filesystem::path& file) {
  std::int64_t number = 0;
  std::ifstream(file) >> number;
  return number;
}

bool is_active_port(const std::filesystem::path& port) {
  return first_number_in(port / "state") >= 4;  // "4: ACTIVE" or "5: ACTIVE_DEFER"
}

}  // namespace

InfinibandPorts::InfinibandPorts(const std::filesystem::path& devices) {
  namespace fs = std::filesystem;
  std::error_code none;
  for (const fs::path& device : fs::directory_iterator(devices, none)) {
    for (const fs::path& port : fs::directory_iterator(device / "ports", none))
      if (is_active_port(port)) ports_[port] = {first_number_in(port / times_downed_file)};
  }
}

std::vector<Finding> InfinibandPorts::look() {
  std::vector<Finding> findings;
  for (auto& [path, port] : ports_) {
    port.inactive_since =
        is_active_port(path) ? Instant::max() : std::min(port.inactive_since, now());
    if (now() - port_flap_max >= port.inactive_since) port.faulty_until = now() + port_probation;
    if (now() < port.faulty_until) {
      findings.push_back(
          {true, fmt::format("{}: have its cable checked ({})", port_down_text, path.string())});
    } else if (first_number_in(path / times_downed_file) > port.times_downed) {
      findings.push_back({false, fmt::format("the link of {} was interrupted", path.string())});
    }
  }
  return findings;
}

}  // namespace teson::reliability

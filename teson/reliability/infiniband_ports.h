#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string_view>
#include <vector>

#include "teson/reliability/health.h"

namespace teson::reliability {

/// How the finding of a dead port begins.
inline constexpr std::string_view port_down_text = "an InfiniBand or RoCE port has gone down";

/// Follows the ports that are active when it is made; the others may have no cable. NCCL skips
/// inactive ports, so a restarted job would only be slower. One thread at a time.
class InfinibandPorts {
 public:
  /// `devices`: a folder like the kernel's (Documentation/ABI/stable/sysfs-class-infiniband).
  explicit InfinibandPorts(const std::filesystem::path& devices = "/sys/class/infiniband");

  /// To be called every few seconds. A port that stays inactive for 10 s is a fault, until it has
  /// been back for ten minutes. A shorter flap, which NCCL outlasts, is a note.
  std::vector<Finding> look();

 private:
  struct Port {
    std::int64_t times_downed = 0;  ///< at first
    Instant inactive_since = Instant::max();
    Instant faulty_until{};
  };
  std::map<std::filesystem::path, Port> ports_;
};

}  // namespace teson::reliability

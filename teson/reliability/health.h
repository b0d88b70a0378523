#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/fd.h"

namespace teson::reliability {

/// Something about a machine that whoever trains on it should know.
struct Finding {
  bool is_sick = false;  ///< nothing should train there before it is mended
  std::string text;      ///< what, and what to do
  bool operator==(const Finding&) const = default;
};

/// What a message of the kernel says about the machine; nothing for most. Which numbers of NVIDIA's
/// driver (Xid) need what is from NVIDIA's catalogue of them.
std::optional<Finding> judge_kernel_message(std::string_view message);

/// Whether the disk of a folder is full or unusable. It waits for a file server.
std::vector<Finding> examine_disk(const std::filesystem::path& folder);

/// Looks at the machine that it is on, once or again and again: at its kernel's log, memory, clock
/// and AMD's GPUs, and at the disk of a folder. A look takes milliseconds and changes nothing. One
/// thread at a time.
class Examination {
 public:
  /// `log_age`: how far back messages of the kernel count. With an empty `folder`, no disk does.
  Examination(std::filesystem::path folder, Duration log_age);
  /// All that is to be said by now. What was found several times is there once.
  std::vector<Finding> look();
  bool reads_kernel_log() const { return static_cast<bool>(log_); }

 private:
  void read_log();
  void read_log_line(std::string_view line);

  const std::filesystem::path folder_;
  const Instant log_begin_;
  const Fd log_;
  std::string log_rest_;  ///< a line that has not ended
  std::vector<Finding> logged_;
  Instant look_at_gpus_{};  ///< next; reading their counters makes the driver query the hardware
  std::vector<Finding> of_gpus_;
};

}  // namespace teson::reliability

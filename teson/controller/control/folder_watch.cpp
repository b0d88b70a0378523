#include "teson/controller/control/folder_watch.h"

#include <algorithm>
#include <string>

#include <fmt/format.h>

namespace teson::controller {
namespace {

constexpr Duration folder_stall_min = std::chrono::seconds(2);
constexpr Duration reported_stall_min = std::chrono::seconds(10);

}  // namespace

bool FolderWatch::tick() {
  if (probe_.wait()) probe_.post([this] { is_in_place_ = folder_.is_in_place(); });
  probe_.wait();
  // A client's cache may serve either the probe or the records for a while.
  const Duration stall = std::max(probe_.busy_time(), journal_.storage().busy_time());
  if (!reported_stall_ && stall >= reported_stall_min) {
    reported_stall_ = now() - stall;
    const std::string text =
        fmt::format("the run folder '{}' does not answer; records and logs wait in memory",
                    folder_.paths().dir.string());
    journal_.warning(job::Topic::storage_stalled, text);
  } else if (reported_stall_ && stall < folder_stall_min) {
    journal_.warning(job::Topic::cost, "the run folder answers again, after {:.0f} s",
                     to_seconds(now() - *reported_stall_));
    reported_stall_.reset();
  }
  return stall >= folder_stall_min;
}

}  // namespace teson::controller

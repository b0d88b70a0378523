#include "teson/reliability/health.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <cstdint>
#include <fstream>
#include <iterator>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/statvfs.h>
#include <sys/timex.h>
#include <unistd.h>

#include "teson/base/fd.h"
#include "teson/console/terminal_text.h"
#include "teson/reliability/counters.h"

namespace teson::reliability {
namespace {

constexpr std::size_t findings_max = 100;
constexpr std::size_t columns_max = 160;
constexpr std::uint64_t room_bytes = 1 << 30;
/// A record of the kernel's log is never longer (Documentation/ABI/testing/dev-kmsg).
constexpr std::size_t record_bytes_max = 8192;
constexpr Duration log_time_max = std::chrono::seconds(1);

constexpr std::array xids_of_reset = {46,  62,  64,  95,  109, 110, 119,
                                      120, 136, 140, 143, 155, 156, 158};
constexpr std::array xids_of_links = {74, 144, 145, 146, 147, 148, 149, 150};

struct Sign {
  std::string_view part;  ///< of the message
  bool is_sick;
  std::string_view advice;
};
constexpr Sign signs[] = {
    {"Out of memory: Killed process", false, "memory ran out: give workers more, or start fewer"},
    {"out of memory: Killed process", false, "a limit of memory was reached: raise it"},
    {"Uncorrected hardware memory error", true, "memory is faulty: have it replaced"},
    {"uncorrectable hardware error", true,
     "a GPU is faulty: reset it; if it comes again, replace it"},
    {"fallen off the bus", true, "a GPU is gone: reboot; if it recurs, replace the GPU"},
    {"device lost from bus", true, "a GPU is gone: reboot; if it recurs, replace the GPU"},
    {"RmInitAdapter failed", true, "the NVIDIA driver cannot initialize a GPU: reboot"},
    {"ASIC reset failed", true, "the reset of an AMD GPU failed: reboot"},
    {"GPU Recovery Failed", true, "the reset of an AMD GPU failed: reboot"},
    {"GPU reset end with ret = -", true, "the reset of an AMD GPU failed: reboot"},
    // An application can cause this too, and the driver then resets the GPU.
    {" timeout, signaled seq=", false, "an AMD GPU hung: if it recurs, replace the GPU"},
    {"GPU reset begin!", false, "an AMD GPU was reset: if it recurs, replace the GPU"},
    {"I/O error, dev ", true, "a disk is faulty: have it replaced"},
    {"Remounting filesystem read-only", true, "a file system is damaged: check it"},
    {"blocked for more than", false, "a disk or a file server does not answer"},
};

/// "NVRM: Xid (PCI:0000:3b:00): 79, pid=…"
std::optional<int> xid_of(std::string_view message) {
  constexpr std::string_view begin = "NVRM: Xid (", middle = "): ";
  const std::size_t start = message.find(begin);
  const std::size_t end = start == message.npos ? start : message.find(middle, start);
  if (end == message.npos) return std::nullopt;
  const std::string_view number = message.substr(end + middle.size());
  int xid = 0;
  const auto parsed = std::from_chars(number.data(), number.data() + number.size(), xid);
  return parsed.ec == std::errc() ? std::optional(xid) : std::nullopt;
}

std::string_view advice_for(int xid, std::string_view message) {
  const auto has = [message](std::string_view part) { return message.find(part) != message.npos; };
  const auto is_in = [xid](const auto& list) {
    return std::find(list.begin(), list.end(), xid) != list.end();
  };
  if (xid == 79) return "the GPU is gone: start the machine anew; if it comes again, replace it";
  if (xid == 48) return "the GPU's memory is faulty: reset it; if it comes again, replace it";
  if (is_in(xids_of_reset)) return "reset the GPU; if it comes again, replace it";
  // "GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)"
  if (xid == 154 && !has(" to 0x0 ")) return "the driver asks for a GPU reset or a reboot";
  if (is_in(xids_of_links) && !has(" Nonfatal "))
    return "a link between GPUs is faulty: look at nvidia-smi nvlink -e";
  return "";
}

std::string text_of(const std::filesystem::path& path) {
  std::ifstream file(path);
  return {std::istreambuf_iterator<char>(file), {}};
}

void look_at_memory(std::vector<Finding>& findings) {
  std::error_code none;
  for (const auto& bank :
       std::filesystem::directory_iterator("/sys/devices/system/edac/mc", none)) {
    std::int64_t errors = 0;
    if (std::ifstream(bank.path() / "ue_count") >> errors && errors > 0)
      findings.push_back({true, fmt::format("memory is faulty: have it replaced ({} errors that "
                                            "could not be corrected, by {})",
                                            errors, bank.path().string())});
  }
}

void look_at_amd_gpus(std::vector<Finding>& findings) {
  std::error_code none;
  for (const auto& card : std::filesystem::directory_iterator("/sys/class/drm", none)) {
    if (!card.path().filename().string().starts_with("card")) continue;
    for (const auto& part :
         std::filesystem::directory_iterator(card.path() / "device" / "ras", none)) {
      if (part.path().filename().string().ends_with("_err_count") &&
          uncorrected_errors(text_of(part.path())) > 0)
        findings.push_back({true, fmt::format("a GPU is faulty: reset it; if it comes again, "
                                              "replace it (errors that could not be corrected, by "
                                              "{})",
                                              part.path().string())});
    }
  }
}

}  // namespace

std::optional<Finding> judge_kernel_message(std::string_view message) {
  const std::string shown = console::truncate_to_width(console::printable(message), columns_max);
  if (const auto xid = xid_of(message)) {
    const std::string_view advice = advice_for(*xid, message);
    if (advice.empty()) return std::nullopt;
    return Finding{true, fmt::format("{} ({})", advice, shown)};
  }
  for (const Sign& sign : signs) {
    if (message.find(sign.part) != message.npos)
      return Finding{sign.is_sick, fmt::format("{} ({})", sign.advice, shown)};
  }
  return std::nullopt;
}

std::vector<Finding> examine_disk(const std::filesystem::path& folder) {
  struct statvfs disk{};
  if (::statvfs(folder.c_str(), &disk) != 0)
    return {{true, fmt::format("'{}' cannot be read", folder.string())}};
  if ((disk.f_flag & ST_RDONLY) != 0)
    return {{true, fmt::format("'{}' cannot be written to", folder.string())}};
  if (disk.f_bavail * disk.f_frsize >= room_bytes) return {};
  return {{true, fmt::format("the disk of '{}' is full: less than 1 GB is free", folder.string())}};
}

Examination::Examination(std::filesystem::path folder, Duration log_age)
    : folder_(std::move(folder)),
      log_begin_(now() - log_age),
      log_(::open("/dev/kmsg", O_RDONLY | O_NONBLOCK | O_CLOEXEC)) {
  if (!log_) logged_.push_back({false, "the kernel's log cannot be read: only root may"});
}

void Examination::read_log() {
  std::array<char, record_bytes_max> bytes{};
  // Not for ever, however fast it grows.
  for (const Instant end = now() + log_time_max; log_ && now() < end;) {
    const ssize_t count = ::read(log_.get(), bytes.data(), bytes.size());
    if (count < 0 && (errno == EPIPE || errno == EINTR)) continue;  // older ones were overwritten
    if (count <= 0) return;
    log_rest_.append(bytes.data(), static_cast<std::size_t>(count));
    std::size_t begin = 0;
    for (std::size_t line_end = 0; (line_end = log_rest_.find('\n', begin)) != std::string::npos;
         begin = line_end + 1)
      read_log_line(std::string_view(log_rest_).substr(begin, line_end - begin));
    log_rest_.erase(0, begin);
  }
}

// "PRIORITY,NUMBER,MICROSECONDS,…;MESSAGE". Lines with details follow, which begin with a space.
void Examination::read_log_line(std::string_view line) {
  const std::size_t middle = line.find(';');
  if (line.starts_with(' ') || middle == line.npos) return;
  std::string_view head = line.substr(0, middle);
  for (int i = 0; i < 2; ++i)
    head.remove_prefix(std::min(head.find(',') + 1, head.size()));
  std::int64_t since_start = 0;
  std::from_chars(head.data(), head.data() + head.size(), since_start);
  if (Instant(std::chrono::microseconds(since_start)) < log_begin_) return;
  const auto finding = judge_kernel_message(line.substr(middle + 1));
  // Many harmless ones must not hide a fault.
  if (!finding || logged_.size() >= (finding->is_sick ? 2 : 1) * findings_max) return;
  if (std::find(logged_.begin(), logged_.end(), *finding) == logged_.end())
    logged_.push_back(*finding);
}

std::vector<Finding> Examination::look() {
  read_log();
  std::vector<Finding> findings = logged_;
  look_at_memory(findings);
  if (now() >= look_at_gpus_) {
    look_at_gpus_ = now() + std::chrono::minutes(1);
    of_gpus_.clear();
    look_at_amd_gpus(of_gpus_);
  }
  findings.insert(findings.end(), of_gpus_.begin(), of_gpus_.end());
  if (!folder_.empty()) std::ranges::copy(examine_disk(folder_), std::back_inserter(findings));
  struct timex clock{};
  if (::adjtimex(&clock) == TIME_ERROR)
    findings.push_back({false,
                        "nothing sets the clock: logs of several machines may not be in "
                        "order"});
  return findings;
}

}  // namespace teson::reliability

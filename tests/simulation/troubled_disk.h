#pragma once

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <filesystem>
#include <fstream>
#include <set>
#include <span>
#include <string>
#include <system_error>
#include <vector>

#include <fmt/format.h>
#include <sys/file.h>

#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/checkpoint/disk.h"
#include "teson/sim/draw.h"
#include "teson/sim/scheduler.h"

namespace teson::simulation {

/// The machine's disk, in a simulation: at times full or slow. Whoever writes may be ended between
/// any two changes, and in the middle of a write.
class TroubledDisk final : public checkpoint::SystemDisk {
 public:
  explicit TroubledDisk(CounterRandom& random) : random_(random) {}

  Instant full_until{};
  Instant slow_until{};
  bool has_damage = false;
  pid_t publisher = 0;   ///< the last process that began a checkpoint's manifest
  std::set<int> fenced;  ///< processes whose controller has a successor
  bool has_fenced_checkpoint = false;

  Result<Fd> create(const std::filesystem::path& path) override {
    if (path.filename() == "manifest.json") publisher = own_pid();
    take_time();
    return SystemDisk::create(path);
  }
  Result<void> write(int fd, std::span<const std::byte> bytes,
                     const std::filesystem::path& path) override {
    take_time();
    if (now() < full_until) return fail_errno(fmt::format("write '{}'", path.string()), ENOSPC);
    const std::size_t half = bytes.size() / 2;
    TESON_TRY_VOID(SystemDisk::write(fd, bytes.first(half), path));
    take_time();
    return SystemDisk::write(fd, bytes.subspan(half), path);
  }
  Result<void> rename(const std::filesystem::path& from, const std::filesystem::path& to) override {
    take_time();
    auto renamed = SystemDisk::rename(from, to);
    if (renamed && to.filename().string().starts_with("inc-"))
      has_fenced_checkpoint |= std::ranges::count(fenced, own_pid(), sim::pid_of) > 0;
    return renamed;
  }
  Result<void> remove(const std::filesystem::path& path) override {
    take_time();
    return SystemDisk::remove(path);
  }

  /// Removes, cuts or changes one of the folder's files, and returns which.
  std::filesystem::path damage(const std::filesystem::path& folder) {
    has_damage = true;
    std::vector<std::filesystem::path> files;
    for (const auto& file : std::filesystem::directory_iterator(folder))
      files.push_back(file.path());
    std::sort(files.begin(), files.end());
    const auto& file = files.at(random_.below(files.size()));
    const auto bytes = std::filesystem::file_size(file);
    switch (random_.below(3)) {
      case 0:
        std::filesystem::remove(file);
        break;
      case 1:
        std::filesystem::resize_file(file, bytes / 2);
        break;
      default: {
        std::fstream stream(file, std::ios::binary | std::ios::in | std::ios::out);
        stream.seekp(static_cast<std::streamoff>(random_.below(std::max<std::uint64_t>(bytes, 1))));
        stream.put('\x7e');
      }
    }
    return file;
  }

 private:
  static constexpr Duration usual_max = std::chrono::microseconds(100);
  static constexpr Duration slow_max = std::chrono::milliseconds(50);

  void take_time() { sleep_for(sim::draw(random_, now() < slow_until ? slow_max : usual_max)); }

  CounterRandom& random_;
};

/// The dead of a simulation close nothing: what they had locked is let go here.
inline void unlock(const std::vector<std::filesystem::path>& paths) {
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    std::error_code code;
    const auto path = std::filesystem::read_symlink(entry.path(), code);
    if (std::find(paths.begin(), paths.end(), path) != paths.end())
      ::flock(std::stoi(entry.path().filename().string()), LOCK_UN);
  }
}

}  // namespace teson::simulation

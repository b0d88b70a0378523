#include "teson/train/sharding/group_memory.h"

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <filesystem>
#include <string>
#include <system_error>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/host_name.h"
#include "teson/base/pages.h"
#include "teson/base/random.h"
#include "teson/base/world.h"
#include "teson/train/group.h"

namespace teson::train {
namespace {

// Where the leader's file is found, on its own host. By its name: containers of one machine may
// well see each other's files.
struct Place {
  std::string host;
  std::string path;    // empty: there is none
  std::string target;  // of that link; holds a random number, so nothing else is taken for it
};

Fd open_place(const Place& place) {
  std::error_code none;
  if (place.path.empty() || place.host != host_name() ||
      std::filesystem::read_symlink(place.path, none) != place.target)
    return {};
  return Fd(::open(place.path.c_str(), O_RDWR | O_CLOEXEC));
}

Result<std::byte*> map(const Fd& file, std::size_t offset, std::size_t bytes) {
  void* const memory = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file.get(),
                              static_cast<off_t>(offset));
  if (memory != MAP_FAILED) return static_cast<std::byte*>(memory);
  return fail_errno(fmt::format("mapping {} bytes of a group's memory", bytes), errno);
}

}  // namespace

Result<Fd> open_group_memory(const Group& group, std::size_t bytes) {
  Fd made;  // the leader's: others find the file by it
  Place place;
  if (group.leads() && !may_refuse_common_memory()) {
    const std::string name = fmt::format("teson-group-{:016x}", entropy64());
    made.reset(::memfd_create(name.c_str(), MFD_CLOEXEC));
    if (made && ::ftruncate(made.get(), static_cast<off_t>(bytes)) == 0) {
      place = {host_name(), fmt::format("/proc/{}/fd/{}", own_pid(), made.get()),
               fmt::format("/memfd:{} (deleted)", name)};
    }
  }
  TESON_TRY(place, group.from_leader<Place>(place));
  Fd file = open_place(place);
  TESON_TRY(const auto found, group.all_gather(static_cast<std::uint8_t>(file ? 1 : 0)));
  if (contains(found, 0)) file.reset();
  return file;
}

Result<std::shared_ptr<std::byte[]>> map_group_memory(const Fd& file, std::size_t bytes) {
  TESON_TRY(std::byte* const memory, map(file, 0, bytes));
  return std::shared_ptr<std::byte[]>(memory,
                                      [bytes](std::byte* mapped) { ::munmap(mapped, bytes); });
}

Result<void> put_group_memory(const Fd& file, std::size_t offset, std::span<std::byte> pages,
                              std::span<const std::span<const std::byte>> kept) {
  const std::size_t bytes = whole_pages(pages.size());
  TESON_TRY(std::byte* const memory, map(file, offset, bytes));
  for (const auto piece : kept)
    std::ranges::copy(piece, memory + (piece.data() - pages.data()));
  if (::mremap(memory, bytes, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, pages.data()) != MAP_FAILED)
    return {};
  const int reason = errno;
  ::munmap(memory, bytes);
  return fail_errno("putting a group's memory in the place of weights", reason);
}

}  // namespace teson::train

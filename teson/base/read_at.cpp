#include "teson/base/read_at.h"

#include <cerrno>

#include <unistd.h>

namespace teson {

Result<std::size_t> read_at(int fd, std::uint64_t offset, std::span<std::byte> into,
                            const std::filesystem::path& path_for_errors) {
  std::size_t done = 0;
  while (done < into.size()) {
    const ssize_t got =
        ::pread(fd, into.data() + done, into.size() - done, static_cast<off_t>(offset + done));
    if (got < 0 && errno == EINTR) continue;
    if (got < 0) return fail_errno("read", path_for_errors, errno);
    if (got == 0) break;
    done += static_cast<std::size_t>(got);
  }
  return done;
}

}  // namespace teson

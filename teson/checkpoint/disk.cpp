#include "teson/checkpoint/disk.h"

#include <cerrno>
#include <cstdio>
#include <memory>
#include <string_view>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <sys/statvfs.h>

#include "teson/base/file.h"
#include "teson/base/read_at.h"
#include "teson/checkpoint/names.h"
#include "teson/job/private_folder.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;

Result<void> Disk::touch(const fs::path& path) {
  const auto made = create(path);
  if (made) return sync_folder(path.parent_path());
  if (contains(path) == true || contains(path.parent_path()) == false) return {};
  return fail(made.error());
}

Result<bool> Disk::discard(const fs::path& path) {
  const fs::path aside = removing_name(path);
  const auto renamed = rename(path, aside);
  if (!renamed && contains(path) == false) return false;
  TESON_TRY_VOID(renamed);
  return remove_tree(*this, aside).map([] { return true; });
}

Result<void> Disk::replace(const fs::path& path, std::string_view text) {
  return write_file_atomic(path, text);
}

Result<std::map<std::string, std::uint64_t>> Disk::list(const fs::path& folder) {
  std::map<std::string, std::uint64_t> sizes;
  std::error_code code;
  for (fs::directory_iterator at(folder, code), end; !code && at != end; at.increment(code)) {
    std::error_code no_file;
    sizes.emplace(at->path().filename(), at->file_size(no_file));
  }
  if (!code || code == std::errc::no_such_file_or_directory) return sizes;
  return fail_errno("list", folder, code.value());
}

Result<bool> Disk::contains(const fs::path& path) {
  std::error_code code;
  return fs::symlink_status(path, code).type() != fs::file_type::not_found;
}

Result<Disk::Source> Disk::open(const fs::path& path) {
  if (contains(path) == false) return Source{};
  const auto file = std::make_shared<Fd>();
  TESON_TRY(*file, open_file(path, O_RDONLY));
  TESON_TRY(const auto info, stat_file(file->get(), path));
  return Source{.size = static_cast<std::uint64_t>(info.st_size),
                .read = [file, path](std::uint64_t offset, std::span<std::byte> into) {
                  return read_at(file->get(), offset, into, path);
                }};
}

Result<std::uint64_t> SystemDisk::free_bytes(const fs::path& folder) {
  struct statvfs info{};
  if (::statvfs(folder.c_str(), &info) != 0) {
    return fail_errno("statvfs", folder, errno);
  }
  return static_cast<std::uint64_t>(info.f_bavail) * info.f_frsize;
}

Result<void> SystemDisk::make_folder(const fs::path& path) {
  if (::mkdir(path.c_str(), job::own_folder_mode()) != 0) return fail_errno("mkdir", path, errno);
  return {};
}

Result<Fd> SystemDisk::create(const fs::path& path) {
  return open_file(path, O_WRONLY | O_CREAT | O_EXCL);
}

Result<void> SystemDisk::write(int fd, std::span<const std::byte> bytes,
                               const fs::path& path_for_errors) {
  return write_all(fd, std::string_view(reinterpret_cast<const char*>(bytes.data()), bytes.size()),
                   path_for_errors);
}

Result<void> SystemDisk::sync(int fd, const fs::path& path_for_errors) {
  return sync_file(fd, path_for_errors);
}

Result<void> SystemDisk::sync_folder(const fs::path& path) {
  return teson::sync_folder(path);
}

Result<void> SystemDisk::rename(const fs::path& from, const fs::path& to) {
  if (std::rename(from.c_str(), to.c_str()) != 0) {
    return fail_errno(fmt::format("rename '{}' to '{}'", from.string(), to.string()), errno);
  }
  return {};
}

Result<void> SystemDisk::remove(const fs::path& path) {
  if (std::remove(path.c_str()) != 0 && errno != ENOENT) {
    return fail_errno("remove", path, errno);
  }
  return {};
}

}  // namespace teson::checkpoint

#include "teson/hosts/allocation.h"

#include <cerrno>
#include <cstdio>
#include <cstdlib>

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"

namespace teson::hosts {
namespace {

// Linux starts no program with a larger environment.
constexpr std::size_t attachment_bytes_max = std::size_t{8} << 20;

std::filesystem::path attachment_file(const std::filesystem::path& folder) {
  return folder / "attachment";
}

}  // namespace

Result<Attachment> parse_attachment(std::string_view bytes) {
  const bool is_whole = bytes.ends_with('\0');
  Attachment attachment;
  attachment.address = take_until(bytes, '\0');
  attachment.secret = take_until(bytes, '\0');
  if (!is_whole || attachment.address.empty() || attachment.secret.empty())
    return fail(ErrorKind::invalid, "expected a program's address and secret");
  while (!bytes.empty()) {
    std::string_view entry = take_until(bytes, '\0');
    const bool has_value = entry.find('=') != std::string_view::npos;
    const std::string name(take_until(entry, '='));
    if (name.empty()) return fail(ErrorKind::invalid, "found a variable without a name");
    attachment.variables[name] = has_value ? std::optional<std::string>(entry) : std::nullopt;
  }
  return attachment;
}

Result<void> write_attachment(const std::filesystem::path& folder, const Attachment& attachment) {
  std::string bytes = attachment.address + '\0' + attachment.secret + '\0';
  for (const auto& [name, value] : attachment.variables)
    bytes += (value ? name + '=' + *value : name) + '\0';
  const std::filesystem::path path = attachment_file(folder);
  const std::filesystem::path temporary = path.string() + ".new";
  ::unlink(temporary.c_str());
  {
    TESON_TRY(const Fd file, open_file(temporary, O_WRONLY | O_CREAT | O_EXCL, 0600));
    TESON_TRY_VOID(write_all(file.get(), bytes, temporary));
  }
  if (std::rename(temporary.c_str(), path.c_str()) != 0) return fail_errno("write", path, errno);
  return {};
}

Result<Attachment> read_attachment(const std::filesystem::path& folder) {
  const std::filesystem::path path = attachment_file(folder);
  TESON_TRY(const Fd file, open_file(path, O_RDONLY));
  TESON_TRY(const auto info, stat_file(file.get(), path));
  if (info.st_uid != ::geteuid() || (info.st_mode & 077) != 0) {
    return fail(ErrorKind::invalid,
                "'{}': expected a file of user {} with mode 600, found user {} and mode {:o}",
                path.string(), ::geteuid(), info.st_uid, info.st_mode & 0777);
  }
  // This reads the file that was checked, even if another has taken its name since.
  TESON_TRY(const std::string bytes,
            read_file("/proc/self/fd/" + std::to_string(file.get()), attachment_bytes_max));
  return parse_attachment(bytes);
}

void remove_attachment(const std::filesystem::path& folder) {
  ::unlink(attachment_file(folder).c_str());
}

VariableChanges change_variables(const VariableChanges& changes) {
  VariableChanges undoing;
  for (const auto& [name, value] : changes) {
    const char* const before = std::getenv(name.c_str());
    undoing[name] = before != nullptr ? std::optional<std::string>(before) : std::nullopt;
    if (value) {
      ::setenv(name.c_str(), value->c_str(), 1);
    } else {
      ::unsetenv(name.c_str());
    }
  }
  return undoing;
}

}  // namespace teson::hosts

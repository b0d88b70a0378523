#include "teson/job/private_folder.h"

#include <cstdlib>
#include <string_view>
#include <system_error>

#include <fmt/format.h>
#include <sys/stat.h>

#include "teson/base/file.h"
#include "teson/console/output.h"

namespace teson::job {
namespace {

bool shares_folders() {
  const char* const value = std::getenv("TESON_SHARE");
  return value != nullptr && std::string_view(value) == "1";
}

}  // namespace

unsigned own_folder_mode() {
  return shares_folders() ? 0777 : 0700;
}

Result<void> make_own_folder(const std::filesystem::path& path) {
  const std::filesystem::path folder = path.has_filename() ? path : path.parent_path();
  if (folder.has_parent_path()) TESON_TRY_VOID(make_folders(folder.parent_path()));
  if (::mkdir(folder.c_str(), own_folder_mode()) == 0) return {};
  return make_folders(folder);  // It exists already, or this names the cause.
}

void close_to_others(const std::filesystem::path& path) {
  using std::filesystem::perms;
  if (shares_folders()) return;
  constexpr perms of_others = perms::group_all | perms::others_all;
  std::error_code code;
  std::filesystem::permissions(path, of_others, std::filesystem::perm_options::remove, code);
  if ((std::filesystem::status(path, code).permissions() & of_others) == perms::none) return;
  console::tell(
      fmt::format("teson: the mode of '{}' cannot be changed, so its file system decides who may "
                  "read the run\n",
                  path.string()));
}

}  // namespace teson::job

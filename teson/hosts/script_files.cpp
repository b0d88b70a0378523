#include "teson/hosts/script_files.h"

#include "teson/base/file.h"
#include "teson/base/file_exists.h"

namespace teson::hosts {
namespace {
namespace fs = std::filesystem;

// A Kubernetes Secret holds 1 MiB, and every pod's specification lists the files.
constexpr std::size_t script_bytes_max = 900'000, script_files_max = 500;

bool may_be_package(const fs::path& folder) {
  // These mark a virtual environment, a conda environment and a run's folder.
  for (const char* mark : {"pyvenv.cfg", "conda-meta", "events.jsonl"})
    if (file_exists(folder / mark)) return false;
  return folder.filename().string().find_first_of(".- ") == std::string::npos;
}

}  // namespace

Result<ScriptFiles> script_files(const job::Config& config) {
  ScriptFiles files;
  std::error_code code;
  if (!job::is_script(config) || !fs::is_regular_file(config.script.command.front(), code))
    return files;
  const fs::path named = config.script.command.front();
  const fs::path folder = fs::canonical(named, code).parent_path();
  std::size_t bytes = 0;
  const auto add = [&](const fs::path& path, const std::string& name) -> Result<void> {
    if (files.contains(name)) return {};
    auto text = read_file(path, script_bytes_max - bytes);
    if (text && files.size() < script_files_max) {
      bytes += text->size();
      files[name] = std::move(*text);
      return {};
    }
    return fail(ErrorKind::failed,
                "the script is not sent, so workers run their own copy of it, which "
                "must be current. The Python files in '{}' must be readable, and at "
                "most {} with {} kB in all",
                folder.string(), script_files_max, script_bytes_max / 1000);
  };
  TESON_TRY_VOID(add(named, named.filename()));
  const auto options = fs::directory_options::skip_permission_denied;
  for (fs::recursive_directory_iterator entry(folder, options, code), end; entry != end;
       entry.increment(code)) {
    const fs::path& path = entry->path();
    if (entry->is_directory(code) && !may_be_package(path)) entry.disable_recursion_pending();
    if (path.extension() == ".py" && entry->is_regular_file(code))
      TESON_TRY_VOID(add(path, path.lexically_relative(folder)));
  }
  return files;
}

}  // namespace teson::hosts

#include "teson/cluster/installed_torch.h"

#include <chrono>
#include <cstddef>
#include <filesystem>
#include <system_error>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/world.h"
#include "teson/cluster/programs.h"
#include "teson/data/installed_python.h"

namespace teson::cluster {
namespace {

constexpr std::size_t version_file_bytes_max = 65'536;
constexpr Duration torch_search_max = std::chrono::seconds(60);

// It avoids importing torch, which takes seconds, and ignores the working folder.
constexpr const char* torch_search =
    "import sys; sys.path = [p for p in sys.path if p]; import importlib.util; "
    "spec = importlib.util.find_spec('torch'); print(spec and spec.origin or '')";

// Returns "2.13.0" for `__version__ = '2.13.0+cpu'`, and an empty string if torch is not there.
std::string torch_release(const std::filesystem::path& torch) {
  const std::string text = read_file(torch / "version.py", version_file_bytes_max).value_or("");
  const std::size_t begin = text.find_first_of("0123456789", text.find("__version__ ="));
  if (begin == std::string::npos) return "";
  std::string release = text.substr(begin, text.find_first_not_of("0123456789.", begin) - begin);
  if (release.ends_with('.')) release.pop_back();  // as in 2.14.0.dev1
  return release;
}

}  // namespace

Result<std::string> torch_library_path() {
  const std::filesystem::path programs = program_folder();
  std::error_code code;
  if (!std::filesystem::exists(programs / "torch_version", code)) return "";
  TESON_TRY(const auto wanted, read_file(programs / "torch_version", version_file_bytes_max));
  const auto root = programs.parent_path();
  const bool is_archive = std::filesystem::exists(root / "get-torch", code);
  const std::string python = data::installed_python(programs).value_or("python3");

  const auto in_rpath = (is_archive ? root : root.parent_path()) / "torch";
  auto torch = in_rpath;
  if (!is_archive && torch_release(torch).empty()) {
    TESON_TRY(const auto said,
              output_of({python, "-c", torch_search}, "", now() + torch_search_max));
    // A site's start-up hooks may print lines of their own first.
    const std::filesystem::path origin = said.substr(said.rfind('\n') + 1);
    if (origin.is_absolute()) torch = origin.parent_path();
  }
  if (const std::string found = torch_release(torch); found != wanted) {
    return fail(
        ErrorKind::invalid,
        fmt::format("this build of Tesón needs torch {} (for CPU, CUDA or ROCm), but found {}. Run "
                    "`{}`, or build Tesón from source against your torch (docs/install.md)",
                    wanted,
                    found.empty() ? "none" : fmt::format("{} in '{}'", found, torch.string()),
                    is_archive ? (root / "get-torch").string()
                               : fmt::format("{} -m pip install torch=={}", python, wanted)));
  }
  if (torch == in_rpath) return "";
  const std::string path = (torch / "lib").string();
  const std::string others = variable("LD_LIBRARY_PATH");
  return others.empty() ? path : path + ':' + others;
}

Result<std::vector<std::string>> worker_command(const std::vector<std::string>& arguments) {
  TESON_TRY(const std::string path, torch_library_path());
  std::vector<std::string> words;
  if (!path.empty()) words = {"/usr/bin/env", "LD_LIBRARY_PATH=" + path};
  words.push_back((program_folder() / "teson-worker").string());
  words.insert(words.end(), arguments.begin(), arguments.end());
  return words;
}

Result<std::string> ask_worker(const std::vector<std::string>& arguments, Duration wait_max) {
  TESON_TRY(const auto command, worker_command(arguments));
  return output_of(command, "", now() + wait_max);
}

}  // namespace teson::cluster

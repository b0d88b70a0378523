#include "teson/hosts/installed_torch.h"

#include <chrono>
#include <cstddef>
#include <filesystem>
#include <system_error>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/world.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

constexpr std::size_t version_file_bytes_max = 65'536;
constexpr Duration torch_search_max = std::chrono::seconds(60);

// It avoids importing torch, which takes seconds, and ignores the working folder.
constexpr const char* torch_search =
    "import sys; sys.path = [p for p in sys.path if p]; import importlib.util; "
    "spec = importlib.util.find_spec('torch'); print(spec and spec.origin or '')";

// AMD's own wheels keep ROCm in other packages, from which torch/_rocm_init.py preloads libraries.
constexpr const char* rocm_search = R"(
import sys
sys.path = [*filter(None, sys.path), sys.argv[2]]
import rocm_sdk, runpy
def show(preload_shortnames, **_):
    paths = rocm_sdk.find_libraries(*preload_shortnames)
    print(*dict.fromkeys(path.parent for path in paths), sep=":")
rocm_sdk.initialize_process = show
runpy.run_path(sys.argv[1])["initialize"]()
)";

// A pre-release keeps its suffix, as in NVIDIA's 2.13.0a0, since its ABI is not the release's.
// Returns "2.13.0" for `__version__ = '2.13.0+cpu'`, and an empty string if torch is not there.
std::string torch_release(const std::filesystem::path& torch) {
  const std::string text = read_file(torch / "version.py", version_file_bytes_max).value_or("");
  const std::size_t begin = text.find_first_of("0123456789", text.find("__version__ ="));
  if (begin == std::string::npos) return "";
  const std::string release = text.substr(begin, text.find_first_of("+'\"", begin) - begin);
  return release.substr(0, release.find(".post"));
}

Result<std::string> library_path_of(const std::filesystem::path& torch, bool is_in_rpath) {
  std::string path = (torch / "lib").string();
  std::error_code code;
  if (const auto hook = std::filesystem::canonical(torch / "_rocm_init.py", code); !code) {
    const auto packages = std::filesystem::canonical(torch, code).parent_path();
    TESON_TRY(const auto said,
              output_of({data::choose_python(""), "-c", rocm_search, hook, packages}, "",
                        now() + torch_search_max));
    if (!said.empty()) path += ':' + said.substr(said.rfind('\n') + 1);
  } else if (is_in_rpath) {
    return "";
  }
  const std::string others = variable("LD_LIBRARY_PATH");
  return others.empty() ? path : path + ':' + others;
}

}  // namespace

Result<std::string> torch_library_path() {
  const std::filesystem::path programs = program_folder();
  const auto root = programs.parent_path();
  // A build folder links to the headers of its torch (cmake/Torch.cmake).
  if (!file_exists(programs / "torch_version"))
    return library_path_of(root / "torch_include/ATen/../..", /*is_in_rpath=*/true);
  TESON_TRY(const auto wanted, read_file(programs / "torch_version", version_file_bytes_max));
  const bool is_archive = file_exists(root / "get-torch");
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
    return fail(ErrorKind::invalid,
                "this build of Tesón needs torch {} (for CPU, CUDA or ROCm), but found {}. Run "
                "`{}`, or build Tesón from source against your torch (docs/install.md)",
                wanted, found.empty() ? "none" : fmt::format("{} in '{}'", found, torch.string()),
                is_archive ? (root / "get-torch").string()
                           : fmt::format("{} -m pip install torch=={}", python, wanted));
  }
  return library_path_of(torch, torch == in_rpath);
}

Result<std::vector<std::string>> worker_command(const std::vector<std::string>& arguments) {
  TESON_TRY(const std::string path, torch_library_path());
  std::vector<std::string> words;
  if (!path.empty()) words = {"/usr/bin/env", "LD_LIBRARY_PATH=" + path};
  words.push_back((program_folder() / "teson-worker").string());
  append(words, arguments);
  return words;
}

Result<std::string> ask_worker(const std::vector<std::string>& arguments, Duration wait_max) {
  TESON_TRY(const auto command, worker_command(arguments));
  return output_of(command, "", now() + wait_max);
}

}  // namespace teson::hosts

#include "teson/data/installed_python.h"

#include <cstdlib>
#include <system_error>

#include "teson/base/file_exists.h"

namespace teson::data {
namespace {
namespace fs = std::filesystem;

// The folder above that of the running program.
fs::path installation() {
  std::error_code code;
  return fs::read_symlink("/proc/self/exe", code).parent_path().parent_path();
}

}  // namespace

std::optional<std::string> installed_python(const std::filesystem::path& programs) {
  if (const char* set = std::getenv("TESON_PYTHON"); set != nullptr && *set != '\0') return set;
  // pip puts the programs in PREFIX/lib/python3.N/site-packages/teson/bin.
  const auto library = programs.parent_path().parent_path().parent_path();
  const std::string name = library.filename().string();
  if (!name.starts_with("python3.")) return std::nullopt;
  const auto python = library.parent_path().parent_path() / "bin" / name;
  // The prefix of `pip install --user` has no interpreter.
  return file_exists(python) ? python.string() : name;
}

// A build or an archive has the package in python/; pip puts the programs inside the package.
fs::path python_package_parent() {
  // For a running program that is not ours, such as Python itself.
  if (const char* set = std::getenv("TESON_PACKAGE_PARENT")) return set;
  const fs::path root = installation();
  return file_exists(root / "__init__.py") ? root.parent_path() : root / "python";
}

std::string choose_python(const std::string& named) {
  if (!named.empty() && named != "python3") return named;
  if (const auto installed = installed_python(installation() / "bin")) return *installed;
  const fs::path root = installation();
  const bool is_build = file_exists(root / "CMakeCache.txt");
  const fs::path python = (is_build ? root.parent_path() : root) / "venv/bin/python";
  return file_exists(python) ? python.string() : "python3";
}

std::vector<std::string> python_command(const std::string& module, const std::string& named) {
  // The working folder leaves the module path, so that a user's csv.py cannot shadow Python's.
  const std::string path = "import sys; sys.path = [sys.argv.pop(1), *filter(None, sys.path)]; ";
  return {choose_python(named), "-c", path + "from " + module + " import main; main()",
          python_package_parent()};
}

}  // namespace teson::data

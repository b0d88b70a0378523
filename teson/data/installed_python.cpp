#include "teson/data/installed_python.h"

#include <cstdlib>
#include <system_error>

namespace teson::data {

std::optional<std::string> installed_python(const std::filesystem::path& programs) {
  if (const char* set = std::getenv("TESON_PYTHON"); set != nullptr && *set != '\0') return set;
  // pip puts the programs in PREFIX/lib/python3.N/site-packages/teson/bin.
  const auto library = programs.parent_path().parent_path().parent_path();
  const std::string name = library.filename().string();
  if (!name.starts_with("python3.")) return std::nullopt;
  const auto python = library.parent_path().parent_path() / "bin" / name;
  // The prefix of `pip install --user` has no interpreter.
  std::error_code code;
  return std::filesystem::exists(python, code) ? python.string() : name;
}

}  // namespace teson::data

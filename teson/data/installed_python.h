#pragma once

#include <filesystem>
#include <optional>
#include <string>

namespace teson::data {

/// The interpreter that TESON_PYTHON names, or else the one for which pip installed the programs in
/// the folder `programs`, whether or not its environment is activated. The result is a path, or a
/// name to look up in PATH. A build folder and an archive have no such interpreter.
std::optional<std::string> installed_python(const std::filesystem::path& programs);

}  // namespace teson::data

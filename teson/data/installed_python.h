#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

namespace teson::data {

/// The interpreter that TESON_PYTHON names, or else the one for which pip installed the programs in
/// the folder `programs`, whether or not its environment is activated. The result is a path, or a
/// name to look up in PATH. A build folder and an archive have no such interpreter.
std::optional<std::string> installed_python(const std::filesystem::path& programs);

/// Returns the folder from which the running program's Python package can be imported.
std::filesystem::path python_package_parent();

/// Returns `named`, unless that is empty or "python3"; then the installation's own interpreter.
std::string choose_python(const std::string& named);

/// The command that calls `main` of one of the package's modules in choose_python(named).
std::vector<std::string> python_command(const std::string& module, const std::string& named = "");

}  // namespace teson::data

#include "teson/hosts/launchers/container.h"

#include <iterator>
#include <sstream>
#include <system_error>

#include <fmt/format.h>

#include "teson/hosts/programs.h"

namespace teson::hosts {

std::vector<std::string> Container::srun_options() const {
  if (!text.starts_with('-')) return {};
  std::istringstream words(text);
  return {std::istream_iterator<std::string>(words), {}};
}

// Pyxis starts a task in the image's working directory.
std::string Container::preamble() const {
  if (!text.starts_with('-')) return "";
  std::error_code code;
  return fmt::format("cd {}; ", shell_word(std::filesystem::current_path(code)));
}

std::string Container::teson(const std::filesystem::path& programs) const {
  if (text.empty()) return remote_teson(programs);
  return (text.starts_with('-') ? "" : text + " ") + remote_teson("");
}

}  // namespace teson::hosts

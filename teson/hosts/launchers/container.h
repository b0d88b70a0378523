#pragma once

#include <filesystem>
#include <string>
#include <vector>

namespace teson::hosts {

/// The container in which agents and workers run, as --container names it. The controller stays
/// outside, where it reaches SLURM. The image has a `teson` of the same build on its PATH.
struct Container {
  /// Options of srun, as Pyxis takes them, if it begins with a dash. Otherwise a shell command that
  /// runs its further arguments in a container, such as `apptainer exec IMAGE`. Empty: none.
  std::string text;

  explicit operator bool() const { return !text.empty(); }
  std::vector<std::string> srun_options() const;
  /// Shell commands that come first in an agent's script.
  std::string preamble() const;
  /// `teson` as the start of a shell command on a node. Without a container it is in `programs`.
  std::string teson(const std::filesystem::path& programs) const;
};

}  // namespace teson::hosts

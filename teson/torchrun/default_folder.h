#pragma once

#include <filesystem>
#include <string>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::torchrun {

/// Chooses the run folder of a command without --run-dir: teson-runs/NAME. The folder is not below
/// runs/, TensorBoard's default, which scripts often clear; but a run that began in runs/ stays
/// there. If the working directory is read-only, the folder lies below $XDG_STATE_HOME.
class DefaultFolder {
 public:
  /// `endpoint`: the rendezvous of a job with a launcher on each node, or empty.
  DefaultFolder(std::string name, const std::string& endpoint);

  /// The folder of this command, unless a sweep runs the command several times at once.
  std::filesystem::path first() const;
  /// Takes the first of NAME, NAME-2, … that no living job has, for as long as this object lives.
  Result<std::filesystem::path> claim();
  /// The folder that the endpoint's controller has claimed last, or else `first`. The launchers
  /// cannot go by NAME, since their arguments may differ.
  std::filesystem::path of_controller() const;
  /// Whether any controller has claimed a folder for the endpoint.
  bool has_had_controller() const;
  /// The folder of the endpoint's WaitingRoom.
  std::filesystem::path waiting_room() const { return pointer_.string() + "-waiting"; }

 private:
  const std::string name_;
  std::filesystem::path parent_ = "teson-runs";
  std::filesystem::path pointer_;  ///< a file that names the controller's folder
  Fd claim_;
};

}  // namespace teson::torchrun

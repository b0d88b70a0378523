#pragma once

#include <cstddef>
#include <list>
#include <optional>

#include "teson/actor/internal/child_process.h"

namespace teson::actor::detail {

/// Processes that were started before they have a rank: see ProcMesh::keep_standbys. They end with
/// this object. Threads: the one whose children they are.
class Standbys {
 public:
  /// Starts more until there are `count`. One that has given up counts until the next `take`.
  void keep(const ChildSpec& spec, std::size_t count);
  /// Makes a ready one of the same command what ChildProcess::start would have started.
  std::optional<ChildProcess> take(const ChildSpec& spec, std::optional<int> socket);

 private:
  struct Standby {
    ChildSpec spec;
    Fd link;
    ChildProcess process;
  };
  std::list<Standby> waiting_;
};

}  // namespace teson::actor::detail

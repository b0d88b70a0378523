#pragma once

#include <csignal>
#include <optional>
#include <set>
#include <string>

#include "teson/controller/control/mesh_workers.h"
#include "teson/controller/control/parts.h"
#include "teson/torchrun/coverage.h"
#include "teson/torchrun/group_audit.h"
#include "teson/torchrun/links.h"

namespace teson::torchrun {

/// What the supervisors of a job's groups share.
struct SharedJob {
  controller::Parts& parts;
  controller::MeshWorkers& workers;
  JobProgress progress;
  std::optional<actor::ActorMesh<NodeLink>> links{};
  std::set<std::string> said{};
  std::set<int> completed{};  ///< the groups whose ranks have all succeeded
  int stop_signal = SIGTERM;
  Coverage coverage{parts.context, progress};
  GroupAudit audit{};

  void warn_once(job::Topic topic, const std::string& text) {
    if (said.insert(text).second) progress.journal.warning(topic, text);
  }
};

}  // namespace teson::torchrun

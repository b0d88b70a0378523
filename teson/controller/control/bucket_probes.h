#pragma once

#include "teson/controller/control/mesh_workers.h"
#include "teson/controller/control/parts.h"

namespace teson::controller {

/// Has the first worker on each host try the run's bucket, since a host has its own credentials,
/// variables and routes. Nothing waits for that. A failure ends a session that has not trained yet,
/// and is an alert afterwards.
class BucketProbes {
 public:
  BucketProbes(Parts& parts, MeshWorkers& workers) : parts_(parts), workers_(workers) {}
  void on_listening(const job::ListeningReport& report);
  void tick();

 private:
  Parts& parts_;
  MeshWorkers& workers_;
  std::optional<actor::ActorMesh<job::Diagnostics>> actors_;
  std::map<std::string, actor::CallOne<void>> calls_;  ///< by host, also the finished ones
};

}  // namespace teson::controller

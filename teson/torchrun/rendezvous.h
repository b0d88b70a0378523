#pragma once

#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/job/config.h"
#include "teson/net/address.h"

namespace teson::torchrun {

/// This launcher's role in a job with one launcher per node, as under srun or Kubeflow.
struct Rendezvous {
  net::Address address;  ///< of the controller
  std::string endpoint;  ///< as the options give it, and for c10d also --rdzv-id
  bool is_controller = false;
  Fd claim{};  ///< keeps other launchers on this machine from becoming the controller
};

/// Follows torchrun's rules for who hosts the rendezvous. Returns nullopt if the options name no
/// rendezvous.
Result<std::optional<Rendezvous>> find_rendezvous(const job::Config& config);

/// Says whom this launcher has waited for in vain, and what to check.
std::string describe_wait(const job::Config& config, const Rendezvous& rendezvous);

/// Where this launcher listens if it becomes the controller in the place of the endpoint's host.
Result<net::Address> stand_in_address(const net::Address& endpoint);

/// Sets TESON_LAUNCHER to this launcher's own command and options, which may differ from the
/// controller's. Its node inherits the variable (python/teson/torchrun/node/launcher.py).
void export_to_node(const job::Config& config);

}  // namespace teson::torchrun

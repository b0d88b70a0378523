#pragma once

#include <memory>

#include "teson/comm/communicator.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// A Transport for host memory, which the communicator carries as it is. It blocks in run().
std::unique_ptr<Transport> socket_transport(comm::Communicator& communicator,
                                            const TransportOptions& options = {});

}  // namespace teson::train

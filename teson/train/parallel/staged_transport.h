#pragma once

#include <cstddef>
#include <memory>

#include "teson/comm/communicator.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/transport.h"

namespace teson::train {

/// Copies through `buffer_elements` floats of pinned host memory and the communicator's sockets,
/// which are authenticated and can be encrypted. Every exchange blocks the host. All ranks pass the
/// same size.
std::unique_ptr<Transport> staged_transport(comm::Communicator& communicator, Arrays& arrays,
                                            std::size_t buffer_elements,
                                            const TransportOptions& options = {});

}  // namespace teson::train

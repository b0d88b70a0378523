#pragma once

#include <functional>
#include <string>

#include "teson/sim/network.h"
#include "teson/sim/scheduler.h"

namespace teson::simulation {

/// From now on, connections to the addresses that `chosen` accepts are queues in memory, without
/// delays or faults. sim::Network takes four descriptors a connection, which is more than a process
/// may have when hundreds of replicas all connect to each other.
///
/// Call it once, after the sim::Cluster is made. The program must be linked with `--wrap` for the
/// socket calls that memory_sockets.cpp defines.
void connect_in_memory(sim::Scheduler& scheduler, std::function<bool(const std::string&)> chosen);

/// As sim::Network::tap, for these connections.
void tap_memory_sockets(sim::Network::Tap tap);

}  // namespace teson::simulation

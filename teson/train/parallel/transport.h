#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"

namespace teson::train {

/// Point-to-point transfers of device memory that run at the same time. Between two ranks, sends
/// and receives match in order, exchange by exchange. Two bf16 numbers travel as one float.
struct Exchange {
  struct Transfer {
    std::span<float> data;
    int peer = 0;
  };

  const char* name = "";  ///< of the collective, for errors and profilers: "teson::all_gather"
  std::vector<Transfer> sends, receives;

  void send(std::span<float> data, int to) {
    if (!data.empty()) sends.push_back({data, to});
  }
  void receive(std::span<float> data, int from) {
    if (!data.empty()) receives.push_back({data, from});
  }
};

/// Moves device memory between the ranks of a comm::Communicator, which outlives it. It never
/// adds, so the order of every sum is ours. One thread.
///
/// Aborting the communicator ends every call with `aborted`; other failures are `disconnected`.
/// After either, the transport is unusable. Success does not prove that the data are right: a peer
/// that aborts may deliver garbage. See confirm_delivery.
class Transport {
 public:
  virtual ~Transport() = default;

  /// "NCCL 2.29.7" or "host staging".
  virtual std::string name() const = 0;
  /// Whether run() returns without waiting for the device.
  virtual bool is_asynchronous() const { return false; }
  /// An identifier of each rank's host, or nothing if all links are equally fast.
  virtual std::vector<std::uint64_t> hosts() const { return {}; }
  /// Queues the transfers on the current stream, in order with the work of Arrays.
  virtual Result<void> run(const Exchange& exchange) = 0;
  /// Whether every aligned group of so many neighbouring ranks can call all_gather(). The
  /// answer is the same on all ranks.
  virtual bool has_all_gather(int /*ranks*/) const { return false; }
  /// Queues the library's own all-gather within this rank's group, in place, for each of the
  /// arrays. Each member has an equal part of each.
  virtual Result<void> all_gather(std::span<const std::span<float>> /*arrays*/) {
    return fail(ErrorKind::invalid, name() + " has no all-gather");
  }
  /// Returns when the current stream is idle, or no longer depends on a peer. Until then the host
  /// must not block on the device in any other way, since nothing could end that wait.
  virtual Result<void> wait() = 0;
  /// The error that wait() would find now, for a caller that waits on several transports.
  virtual Result<void> check() { return {}; }
};

/// The limit for each of the two phases of connecting. NCCL usually takes seconds, but 55 s have
/// been reported (nccl#1646).
inline constexpr std::chrono::seconds connect_max{180};

struct TransportOptions {
  /// Whether this rank will exchange data with another one. The relation is symmetric.
  std::function<bool(int peer)> talks_to = [](int) { return true; };
  /// Ranks on different hosts talk only if they have the same rail.
  int rail = 0;
  /// Transports that use one communicator at the same time need different tags.
  std::uint32_t socket_tag = 19;
  /// Is called regularly while connecting or aborting, on any thread.
  std::function<void()> on_progress = [] {};
  /// Is told of a failure that the communicator has not seen, and of a peer that may be its cause.
  std::function<void(const Error&, int peer)> on_broken = [](const Error&, int) {};
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "teson/base/error.h"
#include "teson/train/group.h"
#include "teson/train/parallel/activation_exchange.h"
#include "teson/train/parallel/shard_exchange.h"

/// One transfer of a train::ShardExchange or a train::ActivationExchange.
struct TesonTransfer {
  enum class Kind : std::uint8_t {
    send,
    receive,
    broadcast,
    reduce,
    line_broadcast,
    line_reduce,
    send_last,
    receive_last
  };

  float* data;
  std::size_t elements;
  int peer;  ///< or root
  Kind kind;
  bool on_device;
};

namespace teson::python {

Result<void> start_transfers(train::ShardExchange& exchange,
                             std::span<const TesonTransfer> transfers);

/// There are only sends and receives, and their peers are ranks of the exchange's own group.
Result<void> exchange_activations(train::ActivationExchange& exchange,
                                  std::span<const TesonTransfer> transfers);

/// A collective: a JSON array of everybody's `own`, which is JSON too.
Result<std::string> gather_json(const train::Group& group, const std::string& own);

}  // namespace teson::python

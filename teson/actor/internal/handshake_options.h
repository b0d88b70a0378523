#pragma once

// How procs, their owners and host agents introduce themselves.

#include <cstddef>
#include <string>
#include <utility>

#include "teson/net/codec.h"
#include "teson/net/handshake.h"

namespace teson::actor::detail {

/// The largest message between two procs, or a proc and its owner.
inline constexpr std::size_t message_bytes_max = std::size_t{64} << 30;

/// `hello`: what the other end shall learn.
template <typename T>
net::HandshakeOptions handshake_options(std::string secret, const T& hello) {
  return {.job_id = "teson",
          .purpose = "actor",
          .secret = std::move(secret),
          .body = net::encode(hello)};
}

}  // namespace teson::actor::detail

#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/net/payload.h"

namespace teson::actor::detail {

/// Authenticates the messages of dynamic actors, which may hold code. A sealed message is the
/// message, a 12-byte nonce and a 16-byte AES-256-GMAC tag (docs/formats/frame.md). It is neither
/// encrypted nor protected from being replayed. Threads: any.
class MessageKey {
 public:
  using Bytes = std::span<const std::byte>;
  /// The tag covers this too, so a message cannot be redirected. A reply has only `call`.
  struct Destination {
    std::uint64_t actor = 0;
    std::uint64_t endpoint = 0;
    std::uint64_t call = 0;
  };

  explicit MessageKey(std::string_view job_secret);

  /// Appends the pieces and their seal. Other threads may be writing to the pieces.
  void seal(net::PayloadWriter& writer, Destination to, std::span<const Bytes> pieces);
  /// Returns the message without its seal, or `invalid`.
  Result<Bytes> open(Destination to, Bytes sealed) const;
  /// Returns 64 hexadecimal digits that all processes of the job can compute, and so need not send.
  std::string derive_secret(std::string_view purpose) const;

 private:
  const std::array<std::byte, 32> key_;
  // All processes share the key, so each counts its nonces from a random 96-bit number.
  const std::uint32_t nonce_prefix_;
  std::atomic<std::uint64_t> next_nonce_;
};

}  // namespace teson::actor::detail

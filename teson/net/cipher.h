#pragma once

#include <array>
#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::net {

/// Hides the parts of a connection that must not be read, where the rest is not worth TLS. It uses
/// AES-256 in counter mode, with a key from the job's secret. Unlike TLS, it does not notice an
/// alteration (docs/formats/frame.md). Threads: any.
class Cipher {
 public:
  /// The counter's first value. No two messages may have the same.
  using Nonce = std::array<std::byte, 16>;

  /// Leaves all bytes as they are, as within one host.
  Cipher() = default;
  /// An empty secret does the same.
  explicit Cipher(std::string_view job_secret);

  Nonce fresh_nonce() const;
  /// Encrypts or decrypts one message in place. The division into pieces does not matter.
  void apply(const Nonce& nonce, std::span<const std::span<std::byte>> pieces) const;

  /// Returns the encrypted text, followed by its nonce.
  std::string encrypt(std::string text) const;
  Result<std::string> decrypt(std::string text) const;

 private:
  std::optional<std::array<std::byte, 32>> key_;
};

}  // namespace teson::net

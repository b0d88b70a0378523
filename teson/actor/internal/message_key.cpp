#include "teson/actor/internal/message_key.h"

#include <algorithm>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <openssl/evp.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/random.h"

namespace teson::actor::detail {
namespace {

constexpr std::string_view message_key_label = "teson message key";
constexpr std::size_t sealed_part_bytes = 16 << 10;

struct Seal {
  unsigned char nonce[12];
  std::byte tag[16];
};

/// Computes one tag. A thread has one at a time.
class Gmac {
 public:
  using Key = std::array<std::byte, 32>;

  Gmac(const Key& key, const Seal& seal, MessageKey::Destination to) {
    // Setting up the cipher takes longer than a small message does, so each thread keeps it.
    thread_local const std::shared_ptr<EVP_CIPHER_CTX> kept(EVP_CIPHER_CTX_new(),
                                                            EVP_CIPHER_CTX_free);
    thread_local std::optional<Key> kept_key;
    cipher_ = kept.get();
    if (std::exchange(kept_key, key) != key) {
      TESON_CHECK(EVP_EncryptInit_ex(cipher_, EVP_aes_256_gcm(), nullptr,
                                     reinterpret_cast<const unsigned char*>(key.data()),
                                     nullptr) == 1);
    }
    TESON_CHECK(EVP_EncryptInit_ex(cipher_, nullptr, nullptr, nullptr, seal.nonce) == 1);
    add(&to, sizeof(to));
  }

  void add(const void* data, std::size_t size) {
    int length = 0;
    TESON_CHECK(EVP_EncryptUpdate(cipher_, nullptr, &length,
                                  static_cast<const unsigned char*>(data),
                                  static_cast<int>(size)) == 1);
  }

  void finish(Seal& seal) {
    int length = 0;
    TESON_CHECK(EVP_EncryptFinal_ex(cipher_, nullptr, &length) == 1);
    TESON_CHECK(EVP_CIPHER_CTX_ctrl(cipher_, EVP_CTRL_GCM_GET_TAG, sizeof(seal.tag), seal.tag) ==
                1);
  }

 private:
  EVP_CIPHER_CTX* cipher_;
};

}  // namespace

MessageKey::MessageKey(std::string_view job_secret)
    : key_(hmac_sha256(job_secret, std::as_bytes(std::span(message_key_label)))),
      nonce_prefix_(static_cast<std::uint32_t>(entropy64())),
      next_nonce_(entropy64()) {}

std::string MessageKey::derive_secret(std::string_view purpose) const {
  const std::string_view key(reinterpret_cast<const char*>(key_.data()), key_.size());
  std::string digits;
  for (const std::byte byte : hmac_sha256(key, std::as_bytes(std::span(purpose))))
    digits += fmt::format("{:02x}", std::to_integer<int>(byte));
  return digits;
}

void MessageKey::seal(net::PayloadWriter& writer, Destination to, std::span<const Bytes> pieces) {
  std::size_t bytes = writer.size() + sizeof(Seal);
  for (const Bytes piece : pieces)
    bytes += piece.size();
  writer.reserve(bytes);
  Seal made{};
  const std::uint64_t count = next_nonce_++;
  std::memcpy(made.nonce, &nonce_prefix_, sizeof(nonce_prefix_));
  std::memcpy(&made.nonce[sizeof(nonce_prefix_)], &count, sizeof(count));
  Gmac gmac(key_, made, to);
  for (const Bytes piece : pieces) {
    for (std::size_t at = 0; at < piece.size(); at += sealed_part_bytes) {
      const std::size_t size = std::min(sealed_part_bytes, piece.size() - at);
      // The tag covers a copy, since the piece may change meanwhile.
      char part[sealed_part_bytes];
      std::memcpy(part, &piece[at], size);
      gmac.add(part, size);
      writer.append(part, size);
    }
  }
  gmac.finish(made);
  writer.append(reinterpret_cast<const char*>(&made), sizeof(made));
}

Result<MessageKey::Bytes> MessageKey::open(Destination to, Bytes sealed) const {
  if (sealed.size() >= sizeof(Seal)) {
    const Bytes message = sealed.first(sealed.size() - sizeof(Seal));
    Seal expected{};
    std::memcpy(expected.nonce, &sealed[message.size()], sizeof(expected.nonce));
    Gmac gmac(key_, expected, to);
    for (std::size_t at = 0; at < message.size(); at += sealed_part_bytes)
      gmac.add(&message[at], std::min(sealed_part_bytes, message.size() - at));
    gmac.finish(expected);
    if (equal_constant_time(expected.tag, sealed.last(sizeof(expected.tag)))) return message;
  }
  return fail(ErrorKind::invalid,
              "a message failed authentication and was not loaded: it was altered, or its sender "
              "lacks the job's secret; use --encrypt on an untrusted network");
}

}  // namespace teson::actor::detail

#include "teson/actor/internal/message_key.h"

#include <algorithm>
#include <cstring>
#include <memory>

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

/// Computes the tag of `seal` from its nonce. `on_part` gets exactly the bytes that the tag covers.
template <typename OnPart>
void compute_tag(Seal& seal, const std::byte* key, MessageKey::Destination to,
                 std::span<const MessageKey::Bytes> pieces, OnPart on_part) {
  // Looking up the cipher takes longer than a small message does, so each thread does it once.
  thread_local const auto gmac = [] {
    std::shared_ptr<EVP_CIPHER_CTX> made(EVP_CIPHER_CTX_new(), EVP_CIPHER_CTX_free);
    TESON_CHECK(EVP_EncryptInit_ex(made.get(), EVP_aes_256_gcm(), nullptr, nullptr, nullptr) == 1);
    return made;
  }();
  TESON_CHECK(EVP_EncryptInit_ex(gmac.get(), nullptr, nullptr,
                                 reinterpret_cast<const unsigned char*>(key), seal.nonce) == 1);
  int length = 0;
  unsigned char part[sealed_part_bytes];
  const auto add = [&](const void* data, std::size_t size) {
    std::memcpy(part, data, size);
    TESON_CHECK(EVP_EncryptUpdate(gmac.get(), nullptr, &length, part, static_cast<int>(size)) == 1);
  };
  add(&to, sizeof(to));
  for (const MessageKey::Bytes piece : pieces) {
    for (std::size_t at = 0; at < piece.size(); at += sizeof(part)) {
      const std::size_t size = std::min(sizeof(part), piece.size() - at);
      add(&piece[at], size);
      on_part(part, size);
    }
  }
  TESON_CHECK(EVP_EncryptFinal_ex(gmac.get(), part, &length) == 1);
  TESON_CHECK(EVP_CIPHER_CTX_ctrl(gmac.get(), EVP_CTRL_GCM_GET_TAG, sizeof(seal.tag), seal.tag) ==
              1);
}

}  // namespace

MessageKey::MessageKey(std::string_view job_secret)
    : key_(hmac_sha256(job_secret, std::as_bytes(std::span(message_key_label)))),
      nonce_prefix_(static_cast<std::uint32_t>(entropy64())),
      next_nonce_(entropy64()) {}

void MessageKey::seal(net::PayloadWriter& writer, Destination to, std::span<const Bytes> pieces) {
  std::size_t bytes = writer.size() + sizeof(Seal);
  for (const Bytes piece : pieces)
    bytes += piece.size();
  writer.reserve(bytes);
  const auto append = [&](const void* data, std::size_t size) {
    writer.append(static_cast<const char*>(data), size);
  };
  Seal made{};
  const std::uint64_t count = next_nonce_++;
  std::memcpy(made.nonce, &nonce_prefix_, sizeof(nonce_prefix_));
  std::memcpy(&made.nonce[sizeof(nonce_prefix_)], &count, sizeof(count));
  compute_tag(made, key_.data(), to, pieces, append);
  append(&made, sizeof(made));
}

Result<MessageKey::Bytes> MessageKey::open(Destination to, Bytes sealed) const {
  if (sealed.size() >= sizeof(Seal)) {
    const Bytes message = sealed.first(sealed.size() - sizeof(Seal));
    Seal expected{};
    std::memcpy(expected.nonce, &sealed[message.size()], sizeof(expected.nonce));
    compute_tag(expected, key_.data(), to, {&message, 1}, [](const void*, std::size_t) {});
    if (equal_constant_time(expected.tag, sealed.last(sizeof(expected.tag)))) return message;
  }
  return fail(ErrorKind::invalid,
              "a message failed authentication and was not loaded: it was altered, or its sender "
              "lacks the job's secret; use --encrypt on an untrusted network");
}

}  // namespace teson::actor::detail

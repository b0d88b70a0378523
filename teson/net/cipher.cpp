#include "teson/net/cipher.h"

#include <algorithm>
#include <cstring>
#include <memory>

#include <openssl/evp.h>
#include <openssl/rand.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"

namespace teson::net {
namespace {

constexpr std::string_view cipher_key_label = "teson script key";
constexpr std::size_t cipher_bytes_at_once = std::size_t{1} << 30;  // OpenSSL takes an int.

}  // namespace

Cipher::Cipher(std::string_view job_secret) {
  if (!job_secret.empty())
    key_ = hmac_sha256(job_secret, std::as_bytes(std::span(cipher_key_label)));
}

Cipher::Nonce Cipher::fresh_nonce() const {
  Nonce nonce{};
  if (key_) TESON_CHECK(RAND_bytes(reinterpret_cast<unsigned char*>(&nonce), sizeof(nonce)) == 1);
  return nonce;
}

void Cipher::apply(const Nonce& nonce, std::span<const std::span<std::byte>> pieces) const {
  if (!key_) return;
  const std::unique_ptr<EVP_CIPHER_CTX, decltype(&EVP_CIPHER_CTX_free)> context(
      EVP_CIPHER_CTX_new(), EVP_CIPHER_CTX_free);
  TESON_CHECK(EVP_EncryptInit_ex(context.get(), EVP_aes_256_ctr(), nullptr,
                                 reinterpret_cast<const unsigned char*>(key_->data()),
                                 reinterpret_cast<const unsigned char*>(nonce.data())) == 1);
  for (std::span<std::byte> piece : pieces) {
    while (!piece.empty()) {
      const std::size_t size = std::min(piece.size(), cipher_bytes_at_once);
      auto* const bytes = reinterpret_cast<unsigned char*>(piece.data());
      int written = 0;
      TESON_CHECK(
          EVP_EncryptUpdate(context.get(), bytes, &written, bytes, static_cast<int>(size)) == 1);
      piece = piece.subspan(size);
    }
  }
}

std::string Cipher::encrypt(std::string text) const {
  if (!key_) return text;
  const Nonce nonce = fresh_nonce();
  apply(nonce, std::array{std::as_writable_bytes(std::span(text))});
  text.append(reinterpret_cast<const char*>(nonce.data()), nonce.size());
  return text;
}

Result<std::string> Cipher::decrypt(std::string text) const {
  if (!key_) return text;
  Nonce nonce{};
  if (text.size() < nonce.size()) return fail(ErrorKind::invalid, "a peer's text has no nonce");
  const std::size_t size = text.size() - nonce.size();
  std::memcpy(nonce.data(), text.data() + size, nonce.size());
  text.resize(size);
  apply(nonce, std::array{std::as_writable_bytes(std::span(text))});
  return text;
}

}  // namespace teson::net

#include "teson/net/cipher.h"

#include <string>

#include <gtest/gtest.h>

namespace teson::net {
namespace {

constexpr const char* planted_text = "made-up-token-0123456789";

// The expected bytes are from `openssl dgst -hmac` and `openssl enc -aes-256-ctr`.
TEST(Cipher, is_aes_in_counter_mode_whatever_the_pieces) {
  std::string text = planted_text;
  const auto bytes = std::as_writable_bytes(std::span(text));
  const std::array<std::span<std::byte>, 2> pieces{bytes.first(5), bytes.subspan(5)};
  Cipher("a secret").apply({}, pieces);
  EXPECT_EQ(text, std::string("\xcd\x43\x91\x77\xe4\x82\x86\x83\xa2\xd7\x0a\xc5\x86\x0b\x29\xa8\xa8"
                              "\x2e\xf0\xaa\xe2\x69\x49\x98",
                              text.size()));
}

TEST(Cipher, no_two_texts_look_alike_and_only_the_secret_opens_them) {
  const Cipher cipher("a secret");
  const std::string hidden = cipher.encrypt(planted_text);
  EXPECT_NE(hidden, cipher.encrypt(planted_text));
  EXPECT_EQ(cipher.decrypt(hidden).value(), planted_text);
  EXPECT_NE(Cipher("another").decrypt(hidden).value(), planted_text);
  EXPECT_FALSE(cipher.decrypt("short"));
}

}  // namespace
}  // namespace teson::net

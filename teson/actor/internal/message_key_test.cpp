#include "teson/actor/internal/message_key.h"

#include <algorithm>
#include <string>
#include <vector>

#include <gtest/gtest.h>

namespace teson::actor::detail {
namespace {

std::vector<std::byte> sealed_in_two_pieces(MessageKey& key, const std::string& text) {
  const auto bytes = std::as_bytes(std::span(text));
  const MessageKey::Bytes pieces[] = {bytes.first(3), bytes.subspan(3)};
  net::PayloadWriter writer;
  key.seal(writer, {1, 2, 3}, pieces);
  const net::Payload payload = std::move(writer).finish();
  return {payload.bytes().begin(), payload.bytes().end()};
}

TEST(MessageKey, only_the_same_secret_and_destination_open_a_message) {
  MessageKey key("secret");
  const std::string text(40'000, 'x');
  const auto sealed = sealed_in_two_pieces(key, text);
  const auto opened = MessageKey("secret").open({1, 2, 3}, sealed);
  ASSERT_TRUE(opened);
  EXPECT_TRUE(std::ranges::equal(*opened, std::as_bytes(std::span(text))));
  EXPECT_FALSE(MessageKey("forged").open({1, 2, 3}, sealed));
  EXPECT_FALSE(key.open({0, 2, 3}, sealed));
  EXPECT_FALSE(key.open({1, 0, 3}, sealed));
  EXPECT_FALSE(key.open({1, 2, 0}, sealed));
  EXPECT_NE(sealed, sealed_in_two_pieces(key, text)) << "a nonce was used twice";
}

TEST(MessageKey, any_altered_or_missing_byte_is_noticed) {
  MessageKey key("secret");
  auto sealed = sealed_in_two_pieces(key, std::string(17'000, 'x'));
  for (std::size_t at = 0; at < sealed.size(); ++at) {
    ASSERT_FALSE(key.open({1, 2, 3}, std::span(sealed).first(at))) << at;
    sealed[at] ^= std::byte{1};
    ASSERT_FALSE(key.open({1, 2, 3}, sealed)) << at;
    sealed[at] ^= std::byte{1};
  }
}

}  // namespace
}  // namespace teson::actor::detail

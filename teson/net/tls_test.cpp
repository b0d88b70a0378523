#include "teson/net/tls.h"

#include <cstdlib>
#include <filesystem>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <poll.h>

#include "teson/net/test_channel.h"

namespace teson::net {
namespace {

using namespace std::chrono_literals;
using test::Heard;
using test::in;
using test::options;
using ::testing::HasSubstr;

constexpr const char* encrypted = "tls:127.0.0.1:0";

/// A listening end and what it has heard.
struct Server {
  explicit Server(const char* address = encrypted, ChannelOptions given = options())
      : with(std::move(given)) {
    with.handshake_deadline = 4s;
    auto made = listen_for_channels(loop, *Address::parse(address), with,
                                    [this](std::unique_ptr<Channel> channel) {
                                      accepted = std::move(channel);
                                      accepted->start(heard.callbacks());
                                    });
    EXPECT_TRUE(made) << made.error().describe();
    listener = std::move(*made);
  }
  Result<std::unique_ptr<Channel>> connect(const std::string& secret = "s") {
    return Channel::connect(loop, listener->address(), options(secret), in(5s));
  }
  /// As somebody who takes it for one that is encrypted, or not.
  Result<std::unique_ptr<Channel>> connect_otherwise() {
    const Address& own = listener->address();
    const auto other = *Address::tcp(own.host(), own.port(), !own.encrypted());
    return Channel::connect(loop, other, with, in(5s));
  }
  ChannelOptions with;
  Heard heard;
  Loop loop;
  std::unique_ptr<Channel> accepted;
  std::unique_ptr<AuthenticatedListener> listener;
};

TEST(Tls, messages_of_any_size_arrive_both_ways) {
  Server server;
  auto client = server.connect();
  ASSERT_TRUE(client) << client.error().describe();
  Heard answers;
  (*client)->start(answers.callbacks());
  std::mt19937_64 random(1);
  std::vector<std::string> sent;
  for (int i = 0; i < 100; ++i) {
    sent.emplace_back(i == 50 ? 20'000'000 : random() % 100000, static_cast<char>(random()));
    ASSERT_TRUE((*client)->send(1, sent.back()));
  }
  ASSERT_TRUE(server.heard.wait_messages(sent.size()));
  for (std::size_t i = 0; i < sent.size(); ++i) {
    EXPECT_EQ(server.heard.messages_[i].payload.text(), sent[i]);
    ASSERT_TRUE(server.accepted->send(2, sent[i]));
  }
  ASSERT_TRUE(answers.wait_messages(sent.size()));
  for (std::size_t i = 0; i < sent.size(); ++i)
    EXPECT_EQ(answers.messages_[i].payload.text(), sent[i]);
  answers.messages_.clear();
  client->reset();
}

TEST(Tls, shared_memory_does_not_go_through_the_local_socket) {
  Server server;
  auto client = server.connect();
  ASSERT_TRUE(client);
  const auto pool = SharedPool::make();
  auto block = pool->take(1 << 20);
  std::ranges::fill(block->writable(), std::byte{7});
  ASSERT_TRUE((*client)->send(1, Payload(std::move(block), 1 << 20)));
  ASSERT_TRUE(server.heard.wait_messages(1));
  EXPECT_EQ(server.heard.messages_[0].payload.text(), std::string(1 << 20, '\7'));
}

TEST(Tls, nothing_is_readable_on_the_wire) {
  // A relay between the two that keeps what passes.
  Server server;
  auto door = Listener::listen(*Address::parse("tcp:127.0.0.1:0")).value();
  const Address& behind = server.listener->address();
  std::string seen;
  std::jthread relay([&] {
    if (!wait_for(door.fd(), POLLIN, in(10s))) return;
    Socket left = std::move(**door.accept());
    Socket right = connect(*Address::tcp(behind.host(), behind.port()), in(5s)).value();
    std::vector<std::byte> bytes(65536);
    while (true) {
      pollfd both[2] = {{left.fd(), POLLIN, 0}, {right.fd(), POLLIN, 0}};
      if (::poll(both, 2, 10000) <= 0) return;
      for (const auto& [from, to] : {std::pair(&left, &right), std::pair(&right, &left)}) {
        const auto got = from->receive_some(bytes);
        if (!got) return;
        seen.append(reinterpret_cast<const char*>(bytes.data()), *got);
        if (!to->send_all(std::span(bytes).first(*got), in(5s))) return;
      }
    }
  });
  const auto front = *Address::tcp(door.address().host(), door.address().port(), true);
  auto client = Channel::connect(server.loop, front, options(), in(5s));
  ASSERT_TRUE(client) << client.error().describe();
  const std::string message(5000, 'm');
  ASSERT_TRUE((*client)->send(1, message));
  ASSERT_TRUE(server.heard.wait_messages(1));
  EXPECT_EQ(server.heard.messages_[0].payload.text(), message);
  client->reset();
  relay.join();
  EXPECT_GT(seen.size(), message.size());
  EXPECT_EQ(seen.find("mmmm"), std::string::npos);
  EXPECT_EQ(seen.find("TSNH"), std::string::npos) << "nor our handshake";
}

TEST(Tls, a_peer_with_another_secret_is_refused_by_name) {
  Server server;
  const auto stranger = server.connect("another");
  ASSERT_FALSE(stranger);
  EXPECT_EQ(stranger.error().kind, ErrorKind::invalid);
  EXPECT_THAT(stranger.error().message, HasSubstr("secret differs"));
  EXPECT_EQ(server.accepted, nullptr);
}

TEST(Tls, is_spoken_at_a_tcp_address_too) {
  EXPECT_TRUE(Server().connect_otherwise());
  EXPECT_TRUE(Server("tcp:127.0.0.1:0").connect_otherwise());
}

TEST(Tls, is_optional_for_weights_but_both_ends_must_agree) {
  ChannelOptions for_weights = options();
  for_weights.handshake.purpose = "catch-up";
  Server with(encrypted, for_weights);
  EXPECT_FALSE(with.connect_otherwise());
  EXPECT_EQ(with.accepted, nullptr);
  Server without("tcp:127.0.0.1:0", for_weights);
  const auto client = without.connect_otherwise();
  ASSERT_FALSE(client);
  EXPECT_THAT(client.error().message, HasSubstr("speaks no TLS"));
}

TEST(Tls, needs_a_secret) {
  Server server;
  const auto client = server.connect("");
  ASSERT_FALSE(client);
  EXPECT_THAT(client.error().message, HasSubstr("needs the job's secret"));
  Loop loop;
  EXPECT_FALSE(listen_for_channels(loop, *Address::parse(encrypted), options(""), [](auto) {}));
}

TEST(Tls, a_silent_peer_is_given_up_at_the_deadline) {
  auto door = Listener::listen(*Address::parse(encrypted)).value();
  Loop loop;
  const auto client = Channel::connect(loop, door.address(), options(), in(100ms));
  ASSERT_FALSE(client);
  EXPECT_EQ(client.error().kind, ErrorKind::timed_out);
}

TEST(Tls, the_end_of_a_peer_is_told_at_once_after_its_last_words) {
  Server server;
  {
    auto client = server.connect();
    ASSERT_TRUE(client);
    ASSERT_TRUE((*client)->send(1, std::string(3'000'000, 'x')));
    ASSERT_TRUE((*client)->flush(in(5s)));
  }
  ASSERT_TRUE(server.heard.wait_closed());
  EXPECT_EQ(server.heard.closed_[0].kind, ErrorKind::disconnected);
  EXPECT_EQ(server.heard.messages_.size(), 1U);
}

constexpr const char* server_variable = "TESON_TLS_TEST_SERVER";

// Run by the next test, in a process of its own.
TEST(Tls, DISABLED_says_something_and_ends) {
  const char* const server = std::getenv(server_variable);
  ASSERT_NE(server, nullptr);
  Loop loop;
  auto client = Channel::connect(loop, *Address::parse(server), options(), in(5s)).value();
  ASSERT_TRUE(client->send(1, std::string(3'000'000, 'x')));
  ASSERT_TRUE(client->flush(in(5s)));
}

TEST(Tls, what_a_process_has_said_before_its_end_arrives) {
  Server server;
  const std::string own = std::filesystem::read_symlink("/proc/self/exe").string();
  const std::string command = fmt::format(
      "{}='{}' '{}' --gtest_also_run_disabled_tests --gtest_filter=Tls.DISABLED_* >/dev/null",
      server_variable, server.listener->address().to_string(), own);
  ASSERT_EQ(std::system(command.c_str()), 0);
  ASSERT_TRUE(server.heard.wait_closed());
  EXPECT_EQ(server.heard.messages_.size(), 1U);
}

}  // namespace
}  // namespace teson::net

// Mutual TLS between an owner and its hosts, by TESON_TLS_CERT, _KEY and _CA.
#include <cstdlib>

#include <poll.h>

#include "teson/actor/host_agent.h"
#include "teson/actor/testing/mesh_test_support.h"
#include "teson/net/testing/certificates.h"

namespace teson::actor::testing {
namespace {

template <typename T>
std::string error_of(const Result<T>& result) {
  return result ? "no error" : result.error().message;
}

void set_tls(const net::TlsFiles& files) {
  ::setenv("TESON_TLS_CERT", files.certificate.c_str(), 1);
  ::setenv("TESON_TLS_KEY", files.key.c_str(), 1);
  ::setenv("TESON_TLS_CA", files.authority.c_str(), 1);
}

class HostTls : public MeshTest {
 protected:
  void TearDown() override { set_tls({}); }

  const net::Address loopback = *net::Address::parse("tcp:127.0.0.1:0");
};

TEST_F(HostTls, agents_and_their_processes_take_certificates_from_the_environment) {
  net::test::Authority authority(folder_.path());
  const auto tls = net::Tls::load(authority.member("owner")).value();
  const auto address = system.listen({.address = loopback, .tls = tls}).value();
  set_tls(authority.member("agent"));
  const auto agent = HostServer::start({.address = address}).value();
  ProcOptions wanted = options();
  wanted.program = test_child();
  auto procs = system.wait_hosts(1, in(60s)).value().spawn_procs({{"gpu", 1}}, wanted).value();
  EXPECT_EQ(procs.spawn<Worker>("worker", "").call_one<&Worker::add>(3).wait(), 3);
}

TEST_F(HostTls, the_variables_rule_out_plain_tcp_and_other_authorities) {
  net::test::Authority authority(folder_.path());
  const auto member = authority.member("member");
  auto stranger = net::test::Authority(folder_.path(), "other").member("stranger");
  set_tls(member);
  const auto address = system.listen({.address = loopback}).value();
  const auto handshake = [&] {
    return net::Channel::connect(system.loop(), address,
                                 {.handshake = {.job_id = "teson", .purpose = "actor"}}, in(60s));
  };
  EXPECT_TRUE(handshake());
  set_tls({});
  EXPECT_FALSE(handshake());
  set_tls(stranger);
  EXPECT_PRED2(contains, error_of(handshake()), "certificate verify failed");
  stranger.authority = member.authority;
  set_tls(stranger);
  EXPECT_FALSE(handshake());
}

TEST_F(HostTls, with_tls_variables_an_agent_opens_with_a_tls_record) {
  auto listener = net::Listener::listen(loopback).value();
  set_tls(net::test::Authority(folder_.path()).member("agent"));
  const auto agent = HostServer::start({.address = listener.address()}).value();
  ASSERT_TRUE(net::wait_for(listener.fd(), POLLIN, in(60s)));
  std::string start(2, ' ');
  ASSERT_TRUE(
      listener.accept().value()->receive_all(std::as_writable_bytes(std::span(start)), in(60s)));
  EXPECT_EQ(start, "\x16\x03");  // RFC 8446, 5.1
}

TEST_F(HostTls, partial_or_bad_tls_settings_are_errors) {
  net::test::Authority authority(folder_.path());
  const auto [certificate, key, ca] = authority.member("one");
  const auto expect_error = [&](const net::TlsFiles& files, const char* text) {
    set_tls(files);
    EXPECT_PRED2(contains, error_of(system.listen({.address = loopback})), text);
    EXPECT_PRED2(contains, error_of(HostServer::start({.address = loopback})), text);
  };
  expect_error({"", key, ""}, "found TESON_TLS_KEY without TESON_TLS_CERT and TESON_TLS_CA");
  expect_error({certificate + ".gone", key, ca}, "missing or unreadable");
  expect_error({certificate, authority.member("two").key, ca}, "two.key: expected the unencrypted");
  expect_error({certificate, key, key}, "one.key: expected a CA certificate");
}

}  // namespace
}  // namespace teson::actor::testing

// These tests use the actor runtime as the manual of release 2ccb38d describes it.
#define TESON_REDUCE_WITH_RANKS

#include <cstdlib>
#include <functional>

#include <gtest/gtest.h>
#include <poll.h>

#include "teson/actor/host_agent.h"
#include "teson/actor/inspect_json.h"
#include "teson/actor/port.h"
#include "teson/actor/proc.h"
#include "teson/actor/system.h"
#include "teson/actor/testing/mesh_test_support.h"
#include "teson/actor/trace_id.h"
#include "teson/net/testing/certificates.h"

namespace teson::actor::testing {
namespace {

using Ranks = std::vector<std::size_t>;
using Texts = std::vector<std::string>;

struct Probe {
  std::size_t rank() const { return place.rank; }
  std::string places() const {
    const MeshPlace slice = message_context();
    return std::to_string(place.rank) + " of " + place.shape.describe() + "; " +
           std::to_string(slice.rank) + " of " + slice.shape.describe();
  }
  std::string folder() const { return std::filesystem::current_path(); }
  /// Each rank follows its letter: it answers, keeps the port, throws, or drops the port.
  void defer(const std::string& plan, Port<std::size_t> port) {
    if (plan[rank()] == 't') throw std::runtime_error("broken");
    if (plan[rank()] == 'a') port.answer(10 + rank());
    if (plan[rank()] == 'k') kept = std::move(port);
  }
  void release() {
    std::thread([this] { kept.answer(42); }).join();
  }
  using endpoints =
      Endpoints<&Probe::rank, &Probe::places, &Probe::folder, &Probe::defer, &Probe::release>;

  MeshPlace place;
  Port<std::size_t> kept;
};

Result<std::unique_ptr<Proc>> attach_probe() {
  TESON_TRY(auto proc, Proc::attach());
  proc->serve<Probe>([](const MeshPlace& place) { return std::make_unique<Probe>(Probe{place}); });
  proc->start();
  return proc;
}

template <typename T>
std::string error_of(const Result<T>& result) {
  return result ? "no error" : result.error().message;
}

void set_tls(const net::TlsFiles& files) {
  ::setenv("TESON_TLS_CERT", files.certificate.c_str(), 1);
  ::setenv("TESON_TLS_KEY", files.key.c_str(), 1);
  ::setenv("TESON_TLS_CA", files.authority.c_str(), 1);
}

class ActorApi : public MeshTest {
 protected:
  ActorApi() : MeshTest({.relay_bytes_min = 1}) {}
  void TearDown() override { set_tls({}); }

  /// Starts a process on the first host and calls it.
  void expect_working_host() {
    const auto hosts = system.wait_hosts(1, in(60s)).value().rename("host", "node").value();
    auto procs = hosts.spawn_procs({{"gpu", 1}}, {.working_folder = "/"}).value();
    EXPECT_EQ(procs.shape().describe(), "node=1, gpu=1");
    EXPECT_EQ(procs.spawn<Probe>("p").call_one<&Probe::folder>().wait().value(), "/");
  }

  const net::Address loopback = *net::Address::parse("tcp:127.0.0.1:0");
};

TEST_F(ActorApi, each_strategy_restarts_its_ranks_until_the_budget_is_spent) {
  for (const auto& [strategy, ranks] : {std::pair{Strategy::one_for_one, Ranks{1}},
                                        {Strategy::rest_for_one, {1, 2}},
                                        {Strategy::all_for_one, {0, 1, 2}},
                                        {Strategy::escalate, {}}}) {
    Told<Ranks> restarted;
    Told<GivenUp> given_up;
    auto procs = start({{"gpu", 3}}, {});
    procs.supervise({.strategy = strategy,
                     .restarts = {.restarts_max = 1, .window = 600s},
                     .on_restart = [&](const Ranks& some) { restarted.add(some); },
                     .on_give_up = [&](const GivenUp& end) { given_up.add(end); }});
    const auto probes = procs.spawn<Probe>("p");
    if (!ranks.empty()) {
      ASSERT_TRUE(procs.kill(1, SIGKILL));
      EXPECT_EQ(restarted.wait(1).at(0), ranks);
    }
    EXPECT_EQ(probes.reduce<&Probe::rank>(Count{}).value().value, 3U);
    ASSERT_TRUE(procs.kill(1, SIGKILL));
    EXPECT_EQ(given_up.wait(1).at(0).why,
              ranks.empty() ? "as its strategy says" : "restarted 1 times within 600 s");
    for (const std::size_t rank : procs.ranks())
      EXPECT_EQ(static_cast<int>(procs.incarnation(rank)), std::ranges::count(ranks, rank));
  }
}

TEST_F(ActorApi, a_handler_schedules_a_replacement) {
  Told<std::string> replaced;
  auto procs = start({{"gpu", 1}}, {});
  procs.on_failure([&](const ProcExit& exit) {
    procs.replace_after(exit.rank, 1ms, [&](const auto& done) { replaced.add(error_of(done)); });
  });
  ASSERT_TRUE(procs.kill(0, SIGKILL));
  EXPECT_EQ(replaced.wait(1), Texts{"no error"});
  EXPECT_EQ(procs.incarnation(0), 1U);
}

TEST_F(ActorApi, a_restart_budget_follows_its_clock) {
  ManualClock clock;
  RestartBudget budget({.restarts_max = 1}, clock);
  EXPECT_TRUE(budget.next(0));
  EXPECT_FALSE(budget.next(0));
  clock.advance(61s);
  EXPECT_TRUE(budget.next(0));
}

TEST_F(ActorApi, a_port_answers_later_or_says_why_not) {
  auto procs = start({{"gpu", 4}}, {});
  const auto probes = procs.spawn<Probe>("p");
  auto call = probes.call<&Probe::defer>("kkdt");
  ASSERT_TRUE(probes.at(0).cast<&Probe::release>());
  ASSERT_TRUE(probes.at(1).stop());
  const auto replies = call.wait();
  EXPECT_EQ(replies[0].value(), 42U);
  EXPECT_EQ(error_of(replies[1]), "actor 'p' was stopped by its owner");
  EXPECT_EQ(error_of(replies[2]), "the actor dropped the call's port without an answer");
  EXPECT_EQ(error_of(replies[3]), "it threw: broken");
  EXPECT_EQ(error_of(probes.at(3).call_one<&Probe::rank>().wait()),
            "actor 'p' has ended: failed: it threw: broken");
}

TEST_F(ActorApi, a_quorum_does_not_wait_for_the_rest) {
  auto procs = start({{"gpu", 3}}, {});
  const auto probes = procs.spawn<Probe>("p");
  const auto reached = probes.call<&Probe::defer>("aka").wait_for(Quorum{2});
  EXPECT_TRUE(reached.quorum);
  EXPECT_EQ(reached.replies.at(1).reply.value(), 12U);
  EXPECT_EQ(reached.unanswered, Ranks{1});
  const auto missed = probes.call<&Probe::defer>("ddk").wait_for(Quorum{2});
  EXPECT_FALSE(missed.quorum);
  EXPECT_EQ(missed.unanswered, Ranks{2});
  EXPECT_EQ(probes.call<&Probe::defer>("kka").wait_for(any).unanswered, (Ranks{0, 1}));
  EXPECT_EQ(probes.reduce<&Probe::defer>(First{}, "dak").value().value, 11U);
  EXPECT_FALSE(probes.reduce<&Probe::defer>(First{}, "ddd"));
}

TEST_F(ActorApi, reductions_fold_in_rank_order) {
  auto procs = start({{"gpu", 4}}, {});
  const auto probes = procs.spawn<Probe>("p").slice("gpu", 1, 4).value();
  const auto append = [](std::size_t value, std::size_t digit) { return 10 * value + digit; };
  const auto folded = probes.reduce<&Probe::rank>(Fold{std::size_t{9}, append}).value();
  EXPECT_EQ(folded.value, 9123U);
  EXPECT_EQ(folded.ranks, (Ranks{0, 1, 2}));
  EXPECT_EQ(probes.reduce<&Probe::rank>(Sum{}).value().value, 6U);
  EXPECT_EQ(probes.reduce<&Probe::rank>(Min{}).value().value, 1U);
  EXPECT_EQ(probes.reduce<&Probe::rank>(Max{}).value().value, 3U);
}

TEST_F(ActorApi, actors_see_the_view_they_were_spawned_in) {
  auto procs = start({{"gpu", 4}}, {});
  const auto grid = procs.split("gpu", {{"pipe", 2}, {"tensor"}}).value();
  EXPECT_EQ(grid.flatten("all").value().slice("all", 0, 4, 3).value().ranks(), (Ranks{0, 3}));
  EXPECT_FALSE(procs.split("gpu", {{"pipe", 3}, {"tensor"}}));
  EXPECT_FALSE(procs.slice("gpu", 2, 5));
  const auto column = grid.at("tensor", 1).value().spawn<Probe>("p");
  ASSERT_TRUE(procs.replace(2, 2));
  EXPECT_EQ(column.reduce<&Probe::places>(Gather{}).value().value,
            (Texts{"0 of pipe=2; 0 of pipe=2", "1 of pipe=2; 1 of pipe=2"}));
  EXPECT_EQ(column.slice("pipe", 1, 2).value().call_one<&Probe::places>().wait().value(),
            "1 of pipe=2; 0 of pipe=1");
  ASSERT_TRUE(procs.at(2).spawn<Probe>("other").call_one<&Probe::rank>().wait());
  EXPECT_EQ(system.inspect(60s).meshes.at(0).procs.at(2).actors.size(), 1U);
}

TEST_F(ActorApi, a_stopped_actor_stays_stopped) {
  auto procs = start({{"gpu", 2}}, {});
  const auto probes = procs.spawn<Probe>("p");
  auto earlier = probes.at(0).call_one<&Probe::rank>();
  ASSERT_TRUE(probes.at(0).stop());
  EXPECT_EQ(earlier.wait().value(), 0U);
  ASSERT_TRUE(procs.replace(0));
  EXPECT_EQ(error_of(probes.call<&Probe::rank>().wait()[0]),
            "the actor in rank 0 of mesh 'procs' was stopped by its owner");
  EXPECT_EQ(probes.choose<&Probe::rank>().wait().value(), 1U);
  ASSERT_TRUE(probes.stop());
  const auto seen = system.inspect(60s).meshes.at(0).procs;
  EXPECT_TRUE(seen.at(0).actors.empty());
  EXPECT_STREQ(to_text(seen.at(1).actors.at(0).state), "stopped");
}

TEST_F(ActorApi, a_process_remembers_a_hundred_stopped_actors) {
  for (int i = 0; i < 120; ++i)
    ASSERT_TRUE(system.stop(system.host("p", std::make_unique<Probe>())));
  EXPECT_EQ(system.inspect().actors.size(), 100U);
}

TEST_F(ActorApi, a_ticket_admits_one_process) {
  EXPECT_FALSE(system.expect_procs({{"gpu", 1}}, {}));
  ASSERT_TRUE(system.listen({.address = loopback, .secret = "secret"}));
  auto procs = system.expect_procs({{"gpu", 2}}, {.orphan_grace = 600s}).value();
  auto call = procs.at(1).spawn<Probe>("p").call_one<&Probe::defer>("a");
  const auto attach = [](const std::string& ticket) {
    ::setenv("TESON_PROC", ticket.c_str(), 1);
    return attach_probe();
  };
  const std::string first = procs.ticket(1);
  const auto guest = attach(first).value();
  EXPECT_EQ(call.wait().value(), 10U);
  EXPECT_EQ(procs.pid(1), ::getpid());
  EXPECT_PRED2(contains, error_of(attach(first)), "refuses a ticket");
  ASSERT_TRUE(procs.replace(1));
  EXPECT_EQ(guest->wait(), StopReason::parent_gone);
  EXPECT_EQ(attach(procs.ticket(1)).value()->context().incarnation, 1U);
}

TEST_F(ActorApi, a_listening_agent_serves_several_owners) {
  const auto agent =
      HostServer::start({.address = loopback, .listen = true, .secret = "s"}).value();
  System other;
  ASSERT_TRUE(other.connect_host(agent->address(), "s", in(60s)));
  ASSERT_TRUE(system.listen({.address = loopback, .secret = "s"}));
  EXPECT_FALSE(system.connect_host(agent->address(), "wrong", in(60s)));
  ASSERT_TRUE(system.connect_host(agent->address(), "s", in(60s)));
  expect_working_host();
  EXPECT_PRED2(contains, to_json(other.inspect(60s)), R"("no_answer":null,"relayed":0)");
}

TEST_F(ActorApi, agents_and_their_processes_take_certificates_from_the_environment) {
  net::test::Authority authority(folder_.path());
  const auto tls = net::Tls::load(authority.member("owner")).value();
  const auto address = system.listen({.address = loopback, .tls = tls}).value();
  auto guests = system.expect_procs({{"gpu", 1}}, {}).value();
  ::setenv("TESON_PROC", guests.ticket(0).c_str(), 1);
  EXPECT_PRED2(contains, error_of(attach_probe()), "requires TLS");
  set_tls(authority.member("agent"));
  const auto agent = HostServer::start({.address = address}).value();
  expect_working_host();
}

TEST_F(ActorApi, tls_variables_rule_out_plain_tcp_and_other_authorities) {
  net::test::Authority authority(folder_.path());
  const auto member = authority.member("member");
  auto stranger = net::test::Authority(folder_.path(), "other").member("stranger");
  set_tls(member);
  const auto secure = HostServer::start({.address = loopback, .listen = true}).value();
  EXPECT_TRUE(system.connect_host(secure->address(), "", in(60s)));

  const auto handshake = [&] {
    return net::Channel::connect(system.loop(), secure->address(),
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

TEST_F(ActorApi, with_tls_variables_an_agent_opens_with_a_tls_record) {
  auto listener = net::Listener::listen(loopback).value();
  set_tls(net::test::Authority(folder_.path()).member("agent"));
  const auto agent = HostServer::start({.address = listener.address()}).value();
  ASSERT_TRUE(net::wait_for(listener.fd(), POLLIN, in(60s)));
  std::string start(2, ' ');
  ASSERT_TRUE(
      listener.accept().value()->receive_all(std::as_writable_bytes(std::span(start)), in(60s)));
  EXPECT_EQ(start, "\x16\x03");  // RFC 8446, 5.1
}

TEST_F(ActorApi, partial_or_bad_tls_settings_are_errors) {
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

int main(int argc, char** argv) {
  if (teson::actor::Proc::is_child()) {
    teson::actor::testing::attach_probe().value()->wait();
    return 0;
  }
  testing::InitGoogleTest(&argc, argv);
  return RUN_ALL_TESTS();
}

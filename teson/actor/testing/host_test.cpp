// Hosts whose agents have joined, and signs of life.
#include <csignal>

#include <sys/wait.h>

#include "teson/actor/internal/handshake_options.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/actor/testing/mesh_test_support.h"

namespace teson::actor {
namespace {

using namespace testing;

constexpr const char* secret = "a secret of the job";

class HostTest : public MeshTest {
 protected:
  HostTest() {
    const auto listening =
        system.listen({.address = *net::Address::parse("tcp:127.0.0.1:0"), .secret = secret});
    EXPECT_TRUE(listening) << listening.error().describe();
    address = *listening;
  }
  std::unique_ptr<Outsider> agent() {
    return std::make_unique<Outsider>(
        std::vector<std::string>{"host", address.to_string(), secret});
  }
  ProcOptions on_host() {
    auto result = options();
    result.program = test_child();
    return result;
  }
  /// Supervision of which the test is told; what it tells outlives the mesh.
  Supervision noted() {
    return {.on_exit = [this](const ProcExit& exit) { exits.add(exit); }};
  }

  net::Address address;
  Exits exits;
};

TEST_F(HostTest, nobody_takes_over_a_connection_without_its_token) {
  const auto one = agent();
  const auto hosts = system.wait_hosts(1, in(10s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"replica", 1}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  const auto workers = mesh->spawn<Worker>("worker", "");
  ASSERT_EQ(workers.at(0).call_one<&Worker::add>(1).wait(), 1);
  net::Loop loop("test-io");
  using detail::LinkRole;
  for (const auto& [role, resumes] :
       {std::pair(LinkRole::proc, true), {LinkRole::proc, false}, {LinkRole::host, true}}) {
    const detail::LinkHello hello{.wire = detail::wire_hash(),
                                  .role = role,
                                  .proc = workers.ref(0).proc,
                                  .host = "elsewhere",
                                  .token = std::string(48, '0'),
                                  .resumes = resumes};
    net::ChannelOptions impostor;
    impostor.handshake = detail::handshake_options(secret, hello);
    impostor.resumable = true;
    auto channel = net::Channel::connect(loop, address, impostor, in(10s));
    ASSERT_TRUE(channel) << channel.error().describe();
    Told<Error> closed;
    (*channel)->start({.on_closed = [&](const Error& error) { closed.add(error); }});
    EXPECT_EQ(closed.wait(1)[0].kind, ErrorKind::disconnected);
  }
  EXPECT_EQ(workers.at(0).call_one<&Worker::add>(2).wait(), 3);
}

TEST_F(HostTest, agents_and_the_processes_they_have_started_are_seen) {
  const auto one = agent();
  auto hosts = system.wait_hosts(1, in(10s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"gpu", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  const auto seen = system.inspect();
  ASSERT_EQ(seen.hosts.size(), 1U);
  EXPECT_EQ(seen.hosts[0].pid, one->pid());
  EXPECT_EQ(seen.hosts[0].gone + seen.hosts[0].no_answer, "");
  ASSERT_EQ(seen.hosts[0].actors.size(), 1U);
  EXPECT_EQ(seen.hosts[0].actors[0].class_name, "HostAgent");
  ASSERT_EQ(seen.meshes.size(), 1U);
  ASSERT_EQ(seen.meshes[0].procs.size(), 2U);
  EXPECT_EQ(seen.meshes[0].procs[1].pid, mesh->pid(1));
  EXPECT_EQ(seen.meshes[0].procs[1].host, seen.hosts[0].name);
}

TEST_F(HostTest, processes_start_on_hosts_that_have_joined_and_are_called_like_any) {
  const auto one = agent();
  const auto two = agent();
  const auto hosts = system.wait_hosts(2, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  EXPECT_EQ(hosts->size(), 2U);
  auto mesh = hosts->spawn_procs({{"replica", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  EXPECT_EQ(mesh->shape(), (Shape{{"host", 2}, {"replica", 2}}));
  const auto workers = mesh->spawn<Worker>("worker", "hello");
  const auto places = workers.call<&Worker::place>().wait();
  for (std::size_t rank = 0; rank < 4; ++rank) {
    ASSERT_TRUE(places[rank]) << places[rank].error().describe();
    EXPECT_EQ(places[rank]->rank, rank);
    EXPECT_EQ(places[rank]->size, 4U);
    EXPECT_EQ(places[rank]->replica, rank % 2);
    EXPECT_EQ(places[rank]->pid, mesh->pid(rank));
  }
  EXPECT_EQ(workers.reduce<&Worker::add>(Sum{}, 2), 8);
  const std::vector<std::byte> large(5 << 20, std::byte{3});
  EXPECT_EQ(workers.at(3).call_one<&Worker::echo>(std::span(large)).wait(), large);
  mesh->stop();
  for (const auto& place : places)
    EXPECT_TRUE(comes_to_an_end(static_cast<pid_t>(place->pid)));
  // The agents are still there for the next job.
  auto next = hosts->host(1).spawn_procs({{"replica", 1}}, on_host());
  ASSERT_TRUE(next) << next.error().describe();
  EXPECT_EQ(next->spawn<Worker>("worker", "").at(0).call_one<&Worker::add>(1).wait(), 1);
}

TEST_F(HostTest, a_death_on_a_host_says_how_and_the_rank_comes_back) {
  const auto one = agent();
  const auto hosts = system.wait_hosts(1, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"replica", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->supervise(noted());
  const auto workers = mesh->spawn<Worker>("worker", "");
  ASSERT_EQ(workers.at(1).call_one<&Worker::add>(1).wait(), 1);
  const auto crashed = workers.at(1).call_one<&Worker::crash>(Crash::segfault).wait();
  ASSERT_FALSE(crashed);
  for (const char* part : {"rank 1", "SIGSEGV", "about to crash"})
    EXPECT_TRUE(contains(crashed.error().message, part)) << crashed.error().message;
  EXPECT_EQ(exits.wait(1)[0].signal, SIGSEGV);
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  EXPECT_EQ(workers.at(1).call_one<&Worker::add>(7).wait(), 7);
  EXPECT_EQ(mesh->incarnation(1), 1U);
}

TEST_F(HostTest, a_lost_agent_is_told_once_and_its_processes_move_to_another_host) {
  auto one = agent();
  ASSERT_TRUE(system.wait_hosts(1, in(20s)));
  const auto two = agent();
  const auto hosts = system.wait_hosts(2, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"replica", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->supervise(noted());
  const auto workers = mesh->spawn<Worker>("worker", "");
  for (const auto& reply : workers.call<&Worker::add>(1).wait())
    ASSERT_EQ(reply, 1);
  const std::vector<pid_t> pids{mesh->pid(0), mesh->pid(1)};
  auto pending = workers.at(0).call_one<&Worker::nap>(30'000);
  ::kill(one->pid(), SIGKILL);
  const std::string why = hosts_lost.wait(1).at(0);
  EXPECT_TRUE(contains(why, "host")) << why;
  EXPECT_FALSE(contains(why, "no sign of life")) << "it waited for heartbeats: " << why;
  EXPECT_EQ(pending.wait().error().kind, ErrorKind::disconnected);
  exits.wait(2);
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  for (const pid_t pid : pids)
    EXPECT_TRUE(comes_to_an_end(pid)) << "its processes end with it";
  for (const auto& reply : workers.call<&Worker::add>(5).wait())
    EXPECT_TRUE(reply) << reply.error().describe();
  EXPECT_EQ(hosts_lost.wait(1).size(), 1U);
  EXPECT_EQ(exits.wait(2).size(), 2U);
}

TEST_F(HostTest, ranks_come_back_with_an_agent_that_is_started_anew_on_their_machine) {
  auto first = agent();
  const auto hosts = system.wait_hosts(1, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"replica", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  auto supervision = noted();
  supervision.restarts = {.restarts_max = 1000, .backoff_max = 100ms};
  mesh->supervise(supervision);
  const auto workers = mesh->spawn<Worker>("worker", "");
  for (const auto& reply : workers.call<&Worker::add>(1).wait())
    ASSERT_EQ(reply, 1);
  first.reset();
  exits.wait(2);
  const auto second = agent();
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  for (const auto& reply : workers.call<&Worker::add>(5).wait())
    EXPECT_EQ(reply, 5);
}

TEST_F(HostTest, what_an_owner_leaves_behind_its_agents_end) {
  const auto at = *net::Address::unix_path((folder_.path() / "owner").string());
  const Outsider patient({"host", at.to_string(), secret});
  pid_t pid = 0;
  for (int owner = 0; owner < 2; ++owner) {
    System other;
    ASSERT_TRUE(other.listen({.address = at, .secret = secret}));
    const auto hosts = other.wait_hosts(1, in(10s));
    ASSERT_TRUE(hosts);
    auto mesh = hosts->spawn_procs({{"replica", 1}}, on_host());
    ASSERT_TRUE(mesh) << mesh.error().describe();
    ASSERT_EQ(mesh->spawn<Worker>("worker", "").at(0).call_one<&Worker::add>(1).wait(), 1);
    pid = mesh->pid(0);
    EXPECT_TRUE(runs(pid));
  }
  EXPECT_TRUE(comes_to_an_end(pid));
}

TEST_F(HostTest, the_wrong_secret_is_refused) {
  const Outsider stranger({"host", address.to_string(), "another secret"});
  const auto hosts = system.wait_hosts(1, in(500ms));
  ASSERT_FALSE(hosts);
  EXPECT_EQ(hosts.error().kind, ErrorKind::timed_out);
  EXPECT_TRUE(contains(hosts.error().message, "0 of 1 hosts have joined"));
}

TEST_F(HostTest, agents_and_processes_talk_tls_whatever_the_address_says) {
  System encrypted;
  const auto at =
      encrypted.listen({.address = *net::Address::parse("tls:127.0.0.1:0"), .secret = secret});
  ASSERT_TRUE(at);
  // With a secret, a `tcp:` address is encrypted too.
  const Outsider agent({"host", net::Address::tcp(at->host(), at->port())->to_string(), secret});
  const auto hosts = encrypted.wait_hosts(1, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spawn_procs({{"replica", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  const auto workers = mesh->spawn<Worker>("worker", "");
  const std::vector<std::byte> large(3 << 20, std::byte{3});
  for (const auto& reply : workers.call<&Worker::echo>(std::span(large)).wait()) {
    ASSERT_TRUE(reply) << reply.error().describe();
    EXPECT_TRUE(*reply == large);
  }
  mesh->on_failure([&](const ProcExit& exit) { exits.add(exit); });
  ASSERT_TRUE(mesh->kill(1, SIGKILL));
  EXPECT_EQ(exits.wait(1)[0].signal, SIGKILL);
}

TEST_F(HostTest, a_host_is_used_once_that_is_allowed_and_its_agent_serves_actors_before) {
  System careful;
  Told<Host> joined;
  const auto at = careful.listen({.address = *net::Address::parse("tcp:127.0.0.1:0"),
                                  .secret = secret,
                                  .on_joined = [&](const Host& host) { joined.add(host); }});
  ASSERT_TRUE(at);
  const Outsider one({"host", at->to_string(), secret});
  const Host host = joined.wait(1)[0];
  EXPECT_EQ(host.spawn<Worker>("worker", "").call<&Worker::add>(1).wait(), 1);
  EXPECT_FALSE(careful.wait_hosts(1, in(100ms)));
  host.use();
  EXPECT_TRUE(careful.wait_hosts(1, in(10s)));
}

TEST_F(HostTest, a_row_is_not_split_over_the_places_of_single_dead_ranks) {
  auto lost = agent();
  ASSERT_TRUE(system.wait_hosts(1, in(20s)));
  const auto second = agent(), third = agent();
  const auto hosts = system.wait_hosts(3, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spread_procs({{"group", 3}, {"shard", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->on_failure([&](const ProcExit& exit) { exits.add(exit); });
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  lost.reset();
  hosts_lost.wait(1);
  ASSERT_TRUE(mesh->kill(2, SIGKILL));
  ASSERT_TRUE(mesh->kill(4, SIGKILL));
  exits.wait(4);
  EXPECT_FALSE(mesh->replace(0, 2)) << "each of the two hosts has room for one rank";
  EXPECT_TRUE(mesh->replace(2, 2));
  EXPECT_TRUE(mesh->replace(4, 2));
}

TEST_F(HostTest, ranks_that_are_replaced_together_start_all_or_not_at_all) {
  auto one = agent();
  ASSERT_TRUE(system.wait_hosts(1, in(20s)));
  const auto two = agent();
  const auto hosts = system.wait_hosts(2, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  // One rank on each.
  auto mesh = hosts->spread_procs({{"group", 1}, {"shard", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->on_failure([&](const ProcExit& exit) { exits.add(exit); });
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  // As on two machines, which have names of their own.
  const pid_t other = mesh->pid(1);
  one.reset();
  exits.wait(1);
  hosts_lost.wait(1);
  EXPECT_EQ(mesh->replace(0, 2).error().kind, ErrorKind::disconnected);
  EXPECT_TRUE(comes_to_an_end(other));
  EXPECT_EQ(mesh->incarnation(1), 0U) << "nothing was started";
  one = agent();
  ASSERT_TRUE(system.wait_hosts(2, in(20s)));
  ASSERT_TRUE(mesh->replace(0, 2));
  EXPECT_TRUE(mesh->wait_attached(in(10s)));
  EXPECT_EQ(mesh->incarnation(1), 1U);
}

TEST_F(HostTest, of_avoided_hosts_the_one_that_was_avoided_least_often_is_taken) {
  std::vector<std::unique_ptr<Outsider>> agents;
  for (const char* name : {"one", "two"}) {
    agents.push_back(std::make_unique<Outsider>(
        std::vector<std::string>{"host", address.to_string(), secret, name}));
    ASSERT_TRUE(system.wait_hosts(agents.size(), in(20s)));
    EXPECT_TRUE(system.avoid_host(name));
  }
  auto mesh = system.wait_hosts(2, in(20s))->spread_procs({{"group", 1}, {"shard", 1}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->on_failure([&](const ProcExit& exit) { exits.add(exit); });
  ASSERT_TRUE(mesh->wait_attached(in(10s)));
  EXPECT_EQ(mesh->host(0), "one");
  ASSERT_TRUE(mesh->kill(0, SIGKILL));
  exits.wait(1);
  EXPECT_FALSE(system.avoid_host("one"));
  ASSERT_TRUE(mesh->replace(0, 1));
  EXPECT_EQ(mesh->host(0), "two");
}

TEST_F(HostTest, ranks_that_move_run_on_where_they_were_until_they_are_killed) {
  const auto named = [&](const char* name) {
    return std::make_unique<Outsider>(
        std::vector<std::string>{"host", address.to_string(), secret, name});
  };
  const auto one = named("one");
  const auto hosts = system.wait_hosts(1, in(20s));
  ASSERT_TRUE(hosts) << hosts.error().describe();
  auto mesh = hosts->spread_procs({{"group", 1}, {"shard", 2}}, on_host());
  ASSERT_TRUE(mesh) << mesh.error().describe();
  mesh->on_failure([&](const ProcExit& exit) { exits.add(exit); });
  const auto workers = mesh->spawn<Worker>("worker", "");
  ASSERT_EQ(workers.at(1).call_one<&Worker::add>(1).wait(), 1);
  const pid_t old = mesh->pid(1);
  EXPECT_FALSE(mesh->can_move(0, 2)) << "there is one host";
  EXPECT_EQ(mesh->move(0, 2).error().kind, ErrorKind::disconnected);
  EXPECT_EQ(mesh->pid(1), old);

  const auto two = named("two");
  ASSERT_TRUE(system.wait_hosts(2, in(20s)));
  EXPECT_TRUE(mesh->can_move(0, 2));
  system.avoid_host("two");
  EXPECT_FALSE(mesh->can_move(0, 2)) << "it is no better";
  const auto three = named("three");
  ASSERT_TRUE(system.wait_hosts(3, in(20s)));
  ASSERT_TRUE(mesh->move(0, 2));
  EXPECT_EQ(mesh->host(1), "three");
  EXPECT_EQ(workers.at(1).call_one<&Worker::add>(1).wait(), 1) << "a new one";
  EXPECT_TRUE(runs(old));
  mesh->kill_left(0, 2);
  for (const ProcExit& exit : exits.wait(2)) {
    EXPECT_EQ(exit.incarnation, 0U);
    EXPECT_EQ(exit.host, "one");
    EXPECT_EQ(exit.signal, SIGKILL);
  }
  EXPECT_EQ(workers.at(1).call_one<&Worker::add>(1).wait(), 2);
}

TEST_F(HostTest, a_stopped_process_is_missed_after_two_silent_heartbeats) {
  auto beating = options();
  beating.heartbeat = 1500ms;
  auto mesh = start({{"replica", 2}}, beating);
  mesh.on_failure([&](const ProcExit& exit) { exits.add(exit); });
  const auto workers = mesh.spawn<Worker>("worker", "");
  for (const auto& reply : workers.call<&Worker::add>(1).wait())
    ASSERT_TRUE(reply);
  // A handler that takes long is no silence.
  ASSERT_TRUE(workers.at(0).call_one<&Worker::nap>(5000).wait());
  const auto stopped = std::chrono::steady_clock::now();
  ASSERT_TRUE(mesh.kill(1, SIGSTOP));
  const auto pending = workers.at(1).call_one<&Worker::nap>(30'000).wait();
  const auto exit = exits.wait(1)[0];
  EXPECT_GE(exit.instant - stopped, beating.heartbeat);
  EXPECT_EQ(exit.rank, 1U);
  EXPECT_TRUE(contains(exit.cause, "no sign of life for 3.0 s")) << exit.cause;
  ASSERT_FALSE(pending);
  EXPECT_EQ(pending.error().kind, ErrorKind::disconnected);
}

TEST(Inheritance, is_read_as_written_and_damage_is_refused) {
  const detail::Inheritance inherited{.parent = 4711,
                                      .death_signal = 9,
                                      .ticket = {.address = "tcp:127.0.0.1:4000",
                                                 .secret = "s",
                                                 .token = "t",
                                                 .welcome = {.wire = 1, .proc = 7, .mesh = "m"}}};
  const std::string text = detail::to_text(inherited);
  EXPECT_TRUE(text.starts_with("4711:9:")) << "who cannot read the rest follows its parent";
  const auto read = detail::read_inheritance(text);
  ASSERT_TRUE(read);
  EXPECT_EQ(read->parent, 4711);
  EXPECT_EQ(read->death_signal, 9);
  EXPECT_EQ(read->ticket.address, "tcp:127.0.0.1:4000");
  EXPECT_EQ(read->ticket.token, "t");
  EXPECT_EQ(read->ticket.welcome.proc, 7U);
  EXPECT_EQ(read->ticket.welcome.mesh, "m");
  for (std::size_t size = 0; size < text.size(); ++size) {
    const auto cut = detail::read_inheritance(text.substr(0, size));
    ASSERT_FALSE(cut);
    EXPECT_EQ(cut.error().kind, ErrorKind::invalid);
    EXPECT_FALSE(contains(cut.error().message, text.substr(0, 10))) << "it holds secrets";
  }
  EXPECT_FALSE(detail::read_inheritance(text + "zz"));
}

}  // namespace
}  // namespace teson::actor

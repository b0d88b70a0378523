#pragma once

#include <algorithm>
#include <csignal>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_clock.h"
#include "teson/base/test_folder.h"
#include "teson/controller/control/parts.h"

namespace teson::controller {

/// Workers of one rank each, at most one to a host. It records what is done to them.
struct FakeWorkers final : Workers {
  hosts::HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy) override {
    hosts::HostCensus census{.admitted = static_cast<int>(joined.size()), .may_grow = may_grow};
    for (const std::string& host : joined)
      if (is_unhealthy(host)) census.bad.insert(host);
    census.healthy = census.admitted - static_cast<int>(census.bad.size());
    return census;
  }
  std::vector<std::string> host_names() const override { return joined; }
  void avoid_host(const std::string& host) override { avoided.insert(host); }
  void readmit_host(const std::string& host) override { avoided.erase(host); }
  void cordon_host(const std::string& host, bool is_cordoned) override {
    is_cordoned ? (void)cordoned.insert(host) : (void)cordoned.erase(host);
  }
  bool start_deep_check(const std::string& host) override {
    calls.push_back("check " + host);
    return true;
  }
  void set_right() override {}
  Duration copy_time() const override { return {}; }
  bool exist() const override { return !placed.empty(); }
  std::string host(int replica, int /*shard*/) const override {
    return placed.contains(replica) ? placed.at(replica) : "";
  }
  std::uint64_t incarnation(int /*replica*/) const override { return 1; }
  bool kill(int replica, int /*shard*/, int signal) override {
    signals[replica] = signal;
    return true;
  }
  void kill_left(int first_replica, int replicas) override {
    if (replicas == 1) calls.push_back(fmt::format("kill the old {}", first_replica));
  }
  bool can_move(int /*replica*/) const override { return free_places() > 0; }
  void vacate(int replica) override { placed.erase(replica); }
  std::size_t free_places() const override {
    return std::ranges::count_if(joined, [this](const std::string& host) {
      return !avoided.contains(host) && !cordoned.contains(host) &&
             std::ranges::none_of(placed, [&](const auto& each) { return each.second == host; });
    });
  }
  void set_ranks_per_host(int /*ranks*/) override {}
  void respawn(int replica, bool moves) override {
    calls.push_back(fmt::format("{} {}", moves ? "move" : "respawn", replica));
  }
  void start(int replica, std::uint64_t /*instance*/, bool others_train) override {
    calls.push_back(fmt::format("start {}{}", replica, others_train ? " beside others" : ""));
  }
  void meet(std::optional<int> /*replica*/,
            const std::vector<job::GroupPlace>& /*places*/) override {}
  void leave_at_boundary(int replica, const std::vector<std::uint64_t>& /*staying*/) override {
    calls.push_back(fmt::format("leave {}", replica));
  }
  void stop_at_boundary() override { calls.emplace_back("stop"); }
  void checkpoint_now() override { calls.emplace_back("checkpoint"); }

  std::vector<std::string> joined;
  bool may_grow = false;
  std::map<int, std::string> placed;  ///< by replica
  std::set<std::string> avoided, cordoned;
  std::map<int, int> signals;  ///< the last one that each replica got
  std::vector<std::string> calls;
};

struct FakeScheduler final : hosts::Scheduler {
  Renewal renewal() const override { return Renewal::requeue; }
  Result<Supply> find_nodes(int /*nodes*/, const std::set<std::string>& /*bad*/) override {
    return Supply::enough;
  }
  void exclude(const std::set<std::string>& bad) override { excluded = bad; }
  std::optional<Duration> time_left() override { return end - now(); }

  Instant end = now() + std::chrono::hours(1);
  std::set<std::string> excluded;
};

struct PartsOptions {
  int replicas = 2;  ///< on the hosts "a", "b" and so on
  int spares = 0;    ///< the next hosts
  hosts::HealthMode health = hosts::HealthMode::act;
  bool has_scheduler = false;
  bool has_started = true;  ///< all replicas train, and step 1 is committed
  bool is_script = false;
  hosts::DeepCheck deep_check{};
};

/// What a session gives the parts.
struct TestSession {
  explicit TestSession(PartsOptions wanted) : options(wanted) {}

  job::Config make_config() const {
    job::Config made;
    made.run.dir = folder.path().string();
    made.batch.lanes = 8;
    if (options.is_script) made.script.command = {"train.py"};
    made.cluster.replicas = options.replicas;
    std::filesystem::create_directories(paths.checkpoints());
    return made;
  }

  const PartsOptions options;
  const TestFolder folder;
  TestClock clock;
  const job::RunPaths paths{folder.path()};
  const job::Config config = make_config();
  const hosts::HostsWanted hosts{
      .count = options.replicas, .health = options.health, .deep_check = options.deep_check};
  const job::FaultPlan no_faults;
  const std::unique_ptr<RunJournal> journal = RunJournal::open(paths, config, no_faults).value();
  FakeWorkers workers;
  FakeScheduler scheduler;
  RunContext run{config,   paths,   hosts,
                 *journal, workers, options.has_scheduler ? &scheduler : nullptr};
};

/// The controller's parts, without a process or a thread.
struct TestParts : TestSession, Parts {
  using Calls = std::vector<std::string>;
  using Names = std::set<std::string>;

  explicit TestParts(PartsOptions wanted = {}) : TestSession(wanted), Parts{run} {
    resizer.restore_size({});
    for (int host = 0; host < options.replicas + options.spares; ++host)
      workers.joined.emplace_back(1, static_cast<char>('a' + host));
    for (Group& group : groups) {
      group.instance = 1000 + group.replica;
      workers.placed[group.replica] = workers.joined[group.replica];
      if (options.has_started) enter(group.replica);
    }
    if (!options.has_started) return;
    run.first_commit = now();
    run.step = 1;
  }

  void enter(int replica) {
    groups[replica].is_added = false;
    groups.tell(groups[replica], ReplicaLifecycle::Entered{1});
  }
  /// Its worker exits. Returns whether its next life is scheduled.
  bool exits(int replica) {
    Group& group = groups[replica];
    groups.tell(group, ReplicaLifecycle::Exited{{.host = groups.host(group), .signal = SIGKILL}});
    return restarter.schedule(group, restarter.describe_end(group, false));
  }
  bool fails_to_start(int replica) {
    groups.tell(groups[replica], ReplicaLifecycle::Failed{{ErrorKind::invalid, "no GPU"}});
    return exits(replica);
  }
  /// The respawn that is under way succeeds.
  void respawned(int replica, const std::string& host) {
    workers.placed[replica] = host;
    restarter.on_respawned(groups[replica], std::exchange(groups[replica].respawn, {}).value());
  }
  void restart(int replica, const std::string& host) {
    ASSERT_TRUE(exits(replica));
    restarter.respawn_due(now());
    respawned(replica, host);
  }
  /// Since the last time.
  Calls calls() { return std::exchange(workers.calls, {}); }
};

}  // namespace teson::controller

#pragma once

#include <algorithm>
#include <functional>
#include <string>

#include "teson/actor/proc.h"
#include "teson/base/check.h"
#include "teson/hosts/programs.h"
#include "teson/net/loop.h"
#include "teson/quorum/lighthouse_server.h"
#include "teson/sim/scheduler.h"
#include "tests/simulation/troubled_disk.h"

namespace teson::simulation {

/// What stands behind `name` among the arguments of a process.
inline std::string argument(const sim::Process& process, std::string_view name) {
  const auto found = std::find(process.arguments.begin(), process.arguments.end(), name);
  TESON_CHECK(found != process.arguments.end(), name);
  return *std::next(found);
}

/// What `teson lighthouse` does for a job. `tell` hears why it cannot start.
inline void run_lighthouse(const sim::Process& self,
                           const std::function<void(const std::string&)>& tell) {
  const auto proc = actor::Proc::attach();
  if (!proc) exit_at_once(1);
  quorum::LighthouseOptions options;
  options.address = *net::Address::parse(argument(self, "--job-bind"));
  options.job = argument(self, "--job");
  options.secret = take_variable(hosts::secret_variable).value();
  options.heartbeat = std::chrono::milliseconds(std::stoi(argument(self, "--heartbeat-ms")));
  options.replicas_expected = std::stoi(argument(self, "--replicas"));
  options.replicas_min = std::stoi(argument(self, "--min-replicas"));
  options.record_path = argument(self, "--record");
  options.on_failed = [](const Error&) { exit_at_once(1); };
  unlock({options.record_path});
  net::Loop loop("lighthouse");
  const auto server = quorum::LighthouseServer::start(loop, std::move(options));
  if (!server) {
    tell("the lighthouse: " + server.error().message);
    exit_at_once(1);
  }
  (*proc)->start();
  (*proc)->wait();
}

}  // namespace teson::simulation

#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/controller/storage/folder_copies.h"
#include "teson/hosts/health/health_watch.h"
#include "teson/hosts/host_roster.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/agents.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"
#include "teson/net/address.h"

namespace teson::hosts {
class DeepCheckCoordinator;
}

namespace teson::controller {

/// The machines of a run as they are: lets host agents in, and has them started. The run's folder
/// is at the same place on all, which need not share it. One thread, the controller's.
class Hosts {
 public:
  /// On any thread.
  struct Events {
    std::function<void(const std::string& line)> say;  ///< for people
    hosts::HealthWatch::Sick sick;
    std::function<void(const std::string& host)> recovered;
    /// The host has failed the admission check, and is not used.
    std::function<void(const std::string& host, const std::string& reason)> rejected;
    std::function<void()> cancelled;  ///< somebody has ended the job that the machines were of
    /// The host has failed the deep check, which other hosts pass.
    std::function<void(const std::string& host, const std::string& evidence)> failed_deep_check;
    /// A check that start_deep_check has begun is over.
    std::function<void(const std::string& host)> deep_check_ended;
  };

  /// The system, the folder and the configuration outlive it.
  static Result<std::unique_ptr<Hosts>> open(actor::System& system,
                                             const hosts::HostsWanted& wanted,
                                             const job::RunFolder& folder,
                                             const job::Config& config,
                                             const std::set<std::string>& excluded, Events events);
  /// Ends the agents that were started for the run.
  ~Hosts();

  /// Where this machine is reached from the others.
  const net::Address& address() const { return address_; }
  /// A free port at that address, for another process of this machine.
  Result<net::Address> free_port() const;
  /// Those to train on, once so many are there; until then `timed_out`, with how many have.
  Result<actor::HostMesh> joined(int count);
  hosts::HostCensus census(const std::function<bool(const std::string&)>& is_unhealthy);
  /// The host whose agent is to start the evaluation; unset for the controller itself.
  std::optional<actor::Host> evaluation_host(bool needs_gpu) const;
  /// Checks an admitted host again. Returns false if the host is gone.
  bool start_deep_check(const std::string& host);
  FolderCopies& copies() { return *copies_; }

 private:
  Hosts(actor::System& system, hosts::HostsWanted wanted, std::filesystem::path address_file)
      : system_(system), wanted_(std::move(wanted)), address_file_(std::move(address_file)) {}

  /// Opens the health checks, and returns what to do with a host that has joined.
  std::function<void(const actor::Host&)> open_checks(const job::RunFolder& folder,
                                                      const job::Config& config,
                                                      const net::Address& address,
                                                      const Events& events);

  actor::System& system_;
  const hosts::HostsWanted wanted_;
  const std::filesystem::path address_file_;
  net::Address address_;
  std::shared_ptr<hosts::HostRoster> roster_;
  std::shared_ptr<FolderCopies> copies_;
  std::shared_ptr<hosts::DeepCheckCoordinator> deep_checks_;  ///< none without a deep check
  std::function<void(const std::string& host)> deep_check_ended_;
  std::shared_ptr<hosts::HealthWatch> watch_;  ///< none: HealthMode::ignore
  std::unique_ptr<hosts::Agents> agents_;
};

}  // namespace teson::controller

#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "python/actors/host_places.h"
#include "teson/actor/system.h"
#include "teson/hosts/health/deep_check_coordinator.h"
#include "teson/hosts/health/health_watch.h"
#include "teson/hosts/host_roster.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/launcher.h"

namespace teson::python {

/// The hosts of the command line, or those of one allocation. The pool checks each host that joins,
/// watches its health, and gives it an index or keeps it as a spare. Threads: any.
class HostPool {
 public:
  struct Options {
    std::size_t count = 0;
    std::optional<std::size_t> spares;  ///< unset if further agents may join at any time
    SparePolicy policy;
    hosts::HealthMode health = hosts::HealthMode::act;
    hosts::DeepCheck deep_check;
    int gpus_per_node = 0;
    std::string python;                          ///< checks the GPUs
    const hosts::Launcher* scheduler = nullptr;  ///< of the hosts
    std::filesystem::path run_folder;
    std::filesystem::path spool_folder;
    std::function<void(const std::string&)> say;
  };

  HostPool(actor::System& system, Options options);

  /// An agent has joined. The agents of an allocation state their ranks.
  void add(const actor::Host& host, std::optional<std::size_t> rank);
  /// Ends the wait for the first hosts with this error.
  void give_up(Error error);
  /// Ends the health checks, so that hosts that are about to end cause no warnings.
  void stop_watching();
  /// Returns whether every index has been given its first host, and no spare is about to join
  /// that could replace an unhealthy one.
  Result<bool> is_complete();
  /// Returns the ranks whose agents are connected, and have not failed the admission check.
  std::vector<std::size_t> present_ranks();
  /// A proc has crashed on the host, which is therefore due for the deep check, if there is one.
  void suspect(const actor::Host& host);
  /// Works like HostPlaces::choose. It first begins the checks of the suspects that are not among
  /// the `occupied` hosts, on which procs live.
  Result<HostPlaces::Agents> choose(const actor::Region& region, bool may_share,
                                    const std::set<std::string>& occupied);
  /// These work like those of HostPlaces.
  std::optional<std::size_t> lend_spare();
  void take_back(std::size_t index);

 private:
  struct Ranked {
    actor::Host host;
    std::size_t rank = 0;
  };
  hosts::HealthWatch::Events health_events();
  void check_suspects(const std::set<std::string>& occupied);
  void admit(const actor::Host& host);
  void reject(const actor::Host& host, const std::string& reason);

  const Options options_;
  Mutex mutex_;
  HostPlaces places_;
  std::map<std::string, Ranked> ranked_;  ///< by name
  std::set<std::string> rejected_;        ///< hosts that have failed the admission check
  std::optional<Error> error_;
  std::map<std::string, actor::Host> suspects_;  ///< by name
  std::map<std::string, Instant> rechecked_;     ///< when each host was last checked as a suspect
  // These two are destroyed first, since their events use the other members.
  std::shared_ptr<hosts::DeepCheckCoordinator> deep_checks_;
  std::shared_ptr<hosts::HealthWatch> health_;
};

}  // namespace teson::python

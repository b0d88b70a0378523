#include "teson/cluster/control/cordon.h"

#include <fmt/format.h>

namespace teson::cluster {

void Cordon::add(const std::string& host, Reason reason) {
  hosts_[reason].insert(host);
  if (reason == Reason::miscomputes) {
    run_.workers.cordon_host(host, true);
  } else if (run_.acts_on_health()) {
    run_.workers.avoid_host(host);
  }
}

void Cordon::on_drain_changed(const std::string& host) {
  run_.workers.cordon_host(host, drained().contains(host) || has(host, Reason::miscomputes));
  run_.journal.drained(host, drained().contains(host));
}

HostCensus Cordon::census(const std::set<std::string>& besides) {
  return run_.workers.census([&](const std::string& host) {
    return besides.contains(host) || has(host, Reason::unhealthy) || drained().contains(host);
  });
}

std::string Cordon::unhealthy_host_of(int replica) {
  for (int shard = 0; shard < run_.shards(); ++shard) {
    std::string host = run_.workers.host(replica, shard);
    if (has(host, Reason::unhealthy)) return host;
  }
  return "";
}

void Cordon::on_unhealthy(const std::string& host, const std::string& evidence, bool is_order) {
  if (run_.is_ending || run_.hosts.count == 0 || run_.hosts.health == HealthMode::ignore) return;
  run_.journal.evidence(host, std::nullopt, evidence);
  if (is_order) hosts_[Reason::ordered_out].insert(host);
  add(host, Reason::unhealthy);
}

void Cordon::on_recovered(const std::string& host) {
  if (has(host, Reason::miscomputes) || hosts_[Reason::unhealthy].erase(host) == 0) return;
  hosts_[Reason::ordered_out].erase(host);
  run_.workers.readmit_host(host);
  if (bad_hosts_.entries().contains(host)) (void)bad_hosts_.acquit({host});
  run_.journal.readmitted(host);
}

void Cordon::remember(const std::string& host, const std::string& why) {
  if (!run_.acts_on_health()) return;
  if (!bad_hosts_.entries().contains(host)) run_.journal.alert({"host_faulty", why, {host}});
  if (const auto added = bad_hosts_.add(host, run_.furthest_step(), why); !added)
    run_.journal.warning("later sessions will not know of this bad host: " + added.error().message);
}

// What else makes a machine seem sick is found again when it joins.
void Cordon::recall() {
  if (run_.hosts.health == HealthMode::ignore) return;
  for (const auto& [host, entry] : bad_hosts_.entries()) {
    run_.journal.warning(
        fmt::format("machine '{}' is used after all others: {}", host, entry.reason));
    add(host, Reason::unhealthy);
  }
}

void Cordon::settle(bool users_mistake) {
  if (users_mistake) (void)bad_hosts_.acquit_suspects(run_.furthest_step());
  if (run_.scheduler == nullptr) return;
  bad_hosts_.reload();
  run_.scheduler->exclude(bad_hosts_.names());
}

}  // namespace teson::cluster

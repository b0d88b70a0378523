#include "teson/controller/control/cordon.h"

#include <algorithm>
#include <utility>

#include "teson/controller/control/node_shortage.h"
#include "teson/reliability/infiniband_ports.h"

namespace teson::controller {

void Cordon::add(const std::string& host, Reason reason) {
  hosts_[reason].insert(host);
  only_recalled_.erase(host);
  if (reason == Reason::miscomputes) {
    run_.workers.cordon_host(host, true);
  } else if (run_.acts_on_health()) {
    run_.workers.avoid_host(host);
  }
}

void Cordon::update_cordon(const std::string& host) {
  run_.workers.cordon_host(host, drained().contains(host) || has(host, Reason::miscomputes) ||
                                     under_check_.contains(host));
}

void Cordon::set_under_check(const std::string& host, bool is_under_check) {
  if (is_under_check) {
    under_check_.insert(host);
  } else {
    under_check_.erase(host);
  }
  update_cordon(host);
}

void Cordon::on_drain_changed(const std::string& host) {
  update_cordon(host);
  run_.journal.drained(host, drained().contains(host));
}

hosts::HostCensus Cordon::census(const std::set<std::string>& besides) {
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
  if (run_.is_ending || run_.hosts.count == 0 || run_.hosts.health == hosts::HealthMode::ignore)
    return;
  run_.journal.evidence(host, std::nullopt, evidence);
  if (is_order) hosts_[Reason::ordered_out].insert(host);
  add(host, Reason::unhealthy);
  if (is_order) return;
  if (evidence.starts_with(reliability::port_down_text)) dead_ports_[host] = evidence;
  std::string symptom = evidence;  // without measurements, and numbers of GPUs and hosts
  std::erase_if(symptom, [](char letter) { return letter >= '0' && letter <= '9'; });
  auto& alike = hosts_by_symptom_[symptom];
  if (!alike.insert(host).second || std::ssize(alike) != std::max(run_.hosts.count, 2)) return;
  run_.journal.warning(
      job::Topic::cost,
      "{} hosts fail alike, so suspect the installation or the job rather than the hosts. Run "
      "`teson doctor` on one of them; `--health observe` uses them regardless",
      alike.size());
}

void Cordon::on_failed_deep_check(const std::string& host, const std::string& evidence) {
  on_unhealthy(host, evidence);
  remember(host, evidence);
}

void Cordon::on_recovered(const std::string& host) {
  if (has(host, Reason::miscomputes) || hosts_[Reason::unhealthy].erase(host) == 0) return;
  hosts_[Reason::ordered_out].erase(host);
  dead_ports_.erase(host);
  run_.workers.readmit_host(host);
  if (bad_hosts_.entries().contains(host)) (void)bad_hosts_.acquit({host});
  run_.journal.readmitted(host);
}

void Cordon::remember(const std::string& host, const std::string& why) {
  if (!run_.acts_on_health()) return;
  only_recalled_.erase(host);
  if (!bad_hosts_.entries().contains(host)) to_hand_in_[host] = why;
  if (const auto added = bad_hosts_.add(host, run_.furthest_step(), why); !added)
    run_.journal.warning(job::Topic::cost,
                         "later sessions will not know of this bad host: " + added.error().message);
  hand_in();
}

void Cordon::hand_in() {
  if (to_hand_in_.empty()) return;
  const hosts::HostCensus all = census();
  if (all.healthy == 0 || all.healthy < std::ssize(all.bad)) return;
  handed_in_.reload();
  const int limit = suspects_max(run_.hosts.count);
  for (const auto& [host, why] : std::exchange(to_hand_in_, {})) {
    if (!bad_hosts_.entries().contains(host)) continue;
    if (std::ssize(handed_in_.entries()) >= limit && !handed_in_.entries().contains(host)) {
      run_.journal.warning(job::Topic::cost,
                           "host '{}' is not reported as faulty, since {} others were within a day",
                           host, limit);
      continue;
    }
    (void)handed_in_.add(host, run_.furthest_step(), why);  // this session counts it in any case
    run_.journal.warning_about(host, job::Topic::host_faulty, why);
  }
}

// What else makes a machine seem sick is found again when it joins.
void Cordon::recall() {
  if (run_.hosts.health == hosts::HealthMode::ignore) return;
  for (const auto& [host, entry] : bad_hosts_.entries()) {
    run_.journal.warning(job::Topic::cost, "machine '{}' is used after all others: {}", host,
                         entry.reason);
    add(host, Reason::unhealthy);
    if (run_.acts_on_health()) only_recalled_.insert(host);
  }
}

int Cordon::count_only_recalled(const hosts::HostCensus& census) const {
  return static_cast<int>(std::ranges::count_if(census.bad, [this](const std::string& host) {
    return only_recalled_.contains(host) && !drained().contains(host);
  }));
}

void Cordon::settle(bool users_mistake) {
  if (users_mistake) (void)bad_hosts_.acquit_suspects(run_.furthest_step());
  if (run_.scheduler == nullptr) return;
  bad_hosts_.reload();
  run_.scheduler->exclude(bad_hosts_.names());
}

}  // namespace teson::controller

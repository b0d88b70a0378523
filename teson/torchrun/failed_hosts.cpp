#include "teson/torchrun/failed_hosts.h"

#include <optional>
#include <utility>

#include <fmt/format.h>

namespace teson::torchrun {

void FailedHosts::on_ranks_started() {
  unhealthy_at_start_ = parts_.cordon.hosts(controller::Cordon::Reason::unhealthy);
}

// A host gets no record, since it is fit again once the process has gone.
void FailedHosts::on_survivors(std::set<std::string> hosts, int nodes) {
  with_survivors_ = std::move(hosts);
  controller::RunJournal& journal = parts_.context.journal;
  const std::string finding = "a rank has survived SIGKILL, and may still hold its GPU";
  if (2 * std::ssize(with_survivors_) > nodes)
    return journal.warning(job::Topic::cost, fmt::format("on {} of {} hosts, {}",
                                                         with_survivors_.size(), nodes, finding));
  for (const std::string& host : with_survivors_) {
    journal.evidence(host, std::nullopt, finding);
    parts_.cordon.add(host, controller::Cordon::Reason::suspect);
  }
}

// After its second failure, the script is still the likelier cause. So a spare is preferred, but
// the host gets no record.
void FailedHosts::suspect(const std::string& host) {
  // A deep check must not run beside a rank that has survived SIGKILL.
  if (!with_survivors_.contains(host)) parts_.suspects.add(host);
  failed_.insert(host);
  if (failed_.count(host) > 1) parts_.cordon.add(host, controller::Cordon::Reason::suspect);
}

bool FailedHosts::has_new_fault(const std::string& host) const {
  return parts_.cordon.has(host, controller::Cordon::Reason::unhealthy) &&
         !parts_.cordon.has(host, controller::Cordon::Reason::ordered_out) &&
         !unhealthy_at_start_.contains(host);
}

}  // namespace teson::torchrun

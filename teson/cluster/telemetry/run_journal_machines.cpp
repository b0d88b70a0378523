// What the journal says of machines: who trains there, what is wrong, and what is done about it.

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/cluster/telemetry/run_journal.h"

namespace teson::cluster {

void RunJournal::placed(const std::string& host, const std::set<int>& replicas) {
  auto record = event(job::EventKind::placed);
  record.host = host;
  record.cause = fmt::format("replicas {}", fmt::join(replicas, " "));
  write(record);
}

void RunJournal::write_evidence(const std::string& host, std::optional<int> replica,
                                const std::string& reason) {
  auto record = event(job::EventKind::evidence);
  record.host = host;
  record.replica = replica;
  record.cause = reason;
  write(record);
}

void RunJournal::evidence(const std::string& host, std::optional<int> replica,
                          const std::string& reason) {
  write_evidence(host, replica, reason);
  // The rest is a stack.
  const std::string first = reason.substr(0, reason.find('\n'));
  live_.message(replica ? fmt::format("replica {} hangs: {}; events.jsonl has where it stood",
                                      *replica, first)
                        : fmt::format("machine '{}' seems to be sick: {}", host, reason));
}

void RunJournal::audited(const job::AuditReport& report, const std::string& outcome) {
  auto record = event(job::EventKind::audit);
  record.step = report.step;
  record.cause = outcome;
  record.audit_ms = to_ms(report.duration);
  write(record);
}

void RunJournal::slow(const job::SlowReport& report, const std::string& host) {
  const std::string how = fmt::format(
      "slow: its steps take {:.1f} times as long as those of the others, most of it in "
      "phase {}",
      report.ratio, report.phase);
  write_evidence(host, report.replica, how);
  live_.message(fmt::format("replica {} on '{}' is {}", report.replica, host, how));
}

void RunJournal::decided(int replica, const std::string& host,
                         const reliability::Decision& decision) {
  auto record = event(job::EventKind::decision);
  record.host = host;
  record.replica = replica;
  record.cause = to_string(decision.action);
  if (!decision.why.empty()) record.cause += fmt::format(": {}", decision.why);
  write(record);
  if (decision.action == reliability::Action::stay)
    live_.message(fmt::format("replica {} stays on '{}': {}", replica, host, decision.why));
}

void RunJournal::acted(int replica, const std::string& host, reliability::Action action) {
  auto record = event(job::EventKind::action);
  record.host = host;
  record.replica = replica;
  record.cause = to_string(action);
  write(record);
  if (action != reliability::Action::move) return;
  coming_back_.insert(replica);
  live_.message(fmt::format("replica {} moves to '{}'", replica, host));
}

}  // namespace teson::cluster

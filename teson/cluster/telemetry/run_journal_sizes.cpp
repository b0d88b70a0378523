// What the journal says when the job is scaled, or a host is drained.

#include <fmt/format.h>

#include "teson/cluster/telemetry/run_journal.h"
#include "teson/job/size_event.h"

namespace teson::cluster {

void RunJournal::resized(int replicas) {
  replicas_ = replicas;
  auto record = event(job::EventKind::decision);
  record.step = first_step_ ? step_ : newest_before_;
  record.cause = job::size_cause(replicas);
  write(record);
  live_.message(fmt::format("scaled to {} replica{}", replicas, replicas == 1 ? "" : "s"));
}

void RunJournal::drained(const std::string& host, bool is_drained) {
  auto record = event(job::EventKind::decision);
  record.host = host;
  record.cause = is_drained ? "drain" : "undrain";
  write(record);
  live_.message(
      fmt::format("host '{}' {}", host, is_drained ? "is draining" : "may be used again"));
}

void RunJournal::added(int replica, const std::string& host) {
  spawned_once_.insert(replica);
  auto record = event(job::EventKind::action);
  record.host = host;
  record.replica = replica;
  record.cause = "add";
  write(record);
  live_.message(fmt::format("replica {} is starting on '{}'", replica, host));
}

void RunJournal::joined(int replica) {
  live_.message(fmt::format("replica {} has joined", replica));
}

void RunJournal::left(int replica, const std::string& host, std::int64_t step) {
  auto record = event(job::EventKind::action);
  record.host = host;
  record.replica = replica;
  record.step = step;
  record.cause = "leave";
  write(record);
  live_.message(fmt::format("replica {} left '{}' after step {}", replica, host, step));
}

void RunJournal::vacated(int replica) {
  announce(replica);
  failures_.spawned(replica, now());  // so that the next failure under this number counts
  alive_.erase(replica);
  coming_back_.erase(replica);
}

}  // namespace teson::cluster

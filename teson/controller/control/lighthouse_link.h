#pragma once

#include <optional>
#include <string>
#include <vector>

#include "teson/actor/proc_mesh.h"
#include "teson/console/retry_notice.h"
#include "teson/controller/control/stops.h"
#include "teson/hosts/event_queue.h"
#include "teson/quorum/death_reporter.h"

namespace teson::controller {

/// The controller's side of the lighthouse. It runs one on this host unless an address is given,
/// proves to it who is dead, and records what it decides. Under `teson torchrun`, that
/// lighthouse serves torchft, and is only kept alive.
class LighthouseLink {
 public:
  /// Sees each event first, and returns whether it has dealt with it.
  using EventFilter = std::function<bool(const quorum::Event&)>;

  LighthouseLink(const RunContext& run, const job::RunFolder& folder, hosts::EventQueue& queue,
                 Groups& groups, Stops& stops, EventFilter filter);

  /// `hosts` is null for a run on this host alone.
  Result<void> start(actor::System& system, const Hosts* hosts);
  const std::string& address() const { return address_; }
  /// From now on it may crash more often.
  void on_first_commit();

  /// As proof; later if the exit only says that the host is out of reach.
  void report_end(std::uint64_t instance, const std::string& cause, const actor::ProcExit& exit);
  void report_orphans();

  void schedule_restart();
  /// Raises cluster.min_replicas to this number until the next call. A change takes a restart.
  /// A script that is stopping may also lower it.
  void require_replicas(int count);
  int replicas_required() const { return replicas_min_; }
  std::optional<Instant> restart_at() const {
    return stops_.is_failing() ? std::nullopt : restart_at_;
  }
  Result<void> restart_if_due(Instant now);

 private:
  /// A group's life that nobody has seen end.
  struct Orphan {
    std::uint64_t instance = 0;
    std::string cause;
    Instant ended{};  ///< then it surely has
  };

  Result<void> spawn(actor::System& system, const Hosts* hosts);
  void on_exit(const actor::ProcExit& exit);
  void on_event(const quorum::Event& event);
  void on_record(const quorum::RecordNews& news);
  void on_unreachable(const Error& error);
  void on_reached();
  void on_refused(const Error& error);

  const RunContext& run_;
  const job::RunFolder& folder_;
  hosts::EventQueue& queue_;
  Groups& groups_;
  Stops& stops_;
  const EventFilter filter_;
  std::string address_;
  std::vector<Orphan> orphans_;
  console::RetryNotice notice_;
  actor::RestartBudget restarts_;
  std::optional<Instant> restart_at_;
  int replicas_min_;
  std::optional<actor::ProcMesh> process_;
  std::optional<quorum::DeathReporter> reporter_;
};

}  // namespace teson::controller

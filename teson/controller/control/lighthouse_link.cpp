#include "teson/controller/control/lighthouse_link.h"

#include <algorithm>
#include <ctime>
#include <utility>

#include <fmt/chrono.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/actor/log_relay.h"
#include "teson/base/host_name.h"
#include "teson/controller/recovery_policy.h"
#include "teson/hosts/programs.h"
#include "teson/net/socket.h"

namespace teson::controller {
namespace {

constexpr std::size_t lighthouse_restarts_max = 20;
constexpr std::size_t lighthouse_crashes_at_start_max = 5;

}  // namespace

LighthouseLink::LighthouseLink(const RunContext& run, const job::RunFolder& folder,
                               hosts::EventQueue& queue, Groups& groups, Stops& stops,
                               EventFilter filter)
    : run_(run),
      folder_(folder),
      queue_(queue),
      groups_(groups),
      stops_(stops),
      filter_(std::move(filter)),
      restarts_(crash_policy(lighthouse_crashes_at_start_max)),
      replicas_min_(run.config.cluster.min_replicas) {}

Result<void> LighthouseLink::start(actor::System& system, const Hosts* hosts) {
  address_ = run_.config.cluster.lighthouse;
  if (address_.empty()) TESON_TRY_VOID(spawn(system, hosts));
  if (!recovery_policy(run_.config).owns_quorum) return {};
  quorum::DeathReporterOptions options;
  TESON_TRY(options.lighthouse, net::Address::parse(address_));
  options.job = run_.config.run.name;
  options.secret = folder_.secret();
  options.run = fmt::format("the run in '{}' (pid {} on host '{}', since {:%F %H:%M} UTC)",
                            run_.paths.dir.string(), ::getpid(), host_name(),
                            fmt::gmtime(std::time(nullptr)));
  options.on_event = queue_.relay(&LighthouseLink::on_event, this);
  options.on_record = queue_.relay(&LighthouseLink::on_record, this);
  options.on_link = [reached = queue_.relay(&LighthouseLink::on_reached, this)](bool up) {
    if (up) reached();
  };
  options.on_unreachable = queue_.relay(&LighthouseLink::on_unreachable, this);
  options.on_refused = queue_.relay(&LighthouseLink::on_refused, this);
  reporter_.emplace(system.loop(), std::move(options));
  return {};
}

Result<void> LighthouseLink::spawn(actor::System& system, const Hosts* hosts) {
  address_ = fmt::format("unix:{}/lighthouse", folder_.socket_folder().string());
  if (hosts != nullptr) {
    TESON_TRY(const auto address, hosts->free_port());
    address_ = address.to_string();
  } else if (!recovery_policy(run_.config).owns_quorum) {
    TESON_TRY(const auto listener, net::Listener::listen(*net::Address::tcp("127.0.0.1", 0), {}));
    address_ = listener.address().to_string();
  }
  if (!recovery_policy(run_.config).owns_quorum)
    address_.erase(0, address_.find(':') + 1);  // HOST:PORT
  actor::ProcOptions options;
  options.name = "lighthouse";
  options.heartbeat = run_.timeouts().ping();
  options.attach_deadline = run_.timeouts().attach();
  options.program = hosts::program_folder() / "teson";
  options.arguments = [this](const actor::ProcPlace&) -> std::vector<std::string> {
    const job::ClusterSection& cluster = run_.config.cluster;
    if (!recovery_policy(run_.config).owns_quorum)
      return {"--verbose", "lighthouse", "--bind=" + address_,
              fmt::format("--min-replicas={}", replicas_min_),
              "--quorum-id-file=" + (run_.paths.dir / "quorum_id").string()};
    return {"--verbose",      "lighthouse",
            "--job-bind",     address_,
            "--job",          run_.config.run.name,
            "--replicas",     std::to_string(std::max(groups_.in_use(), replicas_min_)),
            "--min-replicas", std::to_string(replicas_min_),
            "--record",       run_.paths.lighthouse_record().string(),
            "--heartbeat-ms", std::to_string(cluster.heartbeat_ms)};
  };
  options.environment = [this](const actor::ProcPlace&) {
    std::map<std::string, std::string> variables{{hosts::secret_variable, folder_.secret()}};
    if (job::is_script(run_.config)) variables[actor::relay_log_request] = "1";
    return variables;
  };
  options.log_file = [this](const actor::ProcPlace&) { return run_.paths.lighthouse_log(); };
  TESON_TRY(process_,
            actor::this_host(system).spawn_procs({{"lighthouse", 1}}, std::move(options)));
  process_->on_failure(queue_.relay(&LighthouseLink::on_exit, this));
  return {};
}

void LighthouseLink::on_first_commit() {
  restarts_ = actor::RestartBudget(crash_policy(lighthouse_restarts_max));
}

void LighthouseLink::on_exit(const actor::ProcExit& exit) {
  if (stops_.has_ended() || stops_.is_failing()) return;
  // Ending itself before it was of use, or for what only the user can mend, it would do so again.
  if (exit.exit_code == hosts::ExitStatus::user_error ||
      (exit.exit_code > 0 && !run_.first_commit)) {
    std::string_view words;
    if (!exit.last_lines.empty()) words = exit.last_lines.back();
    if (words.starts_with("teson: ")) words.remove_prefix(words.find(' ') + 1);
    return stops_.give_up(words.empty() ? exit.describe("lighthouse") : std::string(words),
                          exit.exit_code == hosts::ExitStatus::user_error);
  }
  const auto delay = restarts_.next(0);
  if (!delay)
    return stops_.give_up("the lighthouse ends again and again: " + exit.describe("lighthouse"));
  actor::ProcExit brief = exit;
  brief.last_lines.clear();  // they say how training goes
  run_.journal.warning(job::Topic::cost,
                       brief.describe("lighthouse") + "; training goes on, it is started again");
  restart_at_ = now() + *delay;
}

void LighthouseLink::schedule_restart() {
  if (process_) restart_at_ = now();
}

void LighthouseLink::require_replicas(int count) {
  if (!stops_.is_stopping()) count = std::max(count, run_.config.cluster.min_replicas);
  if (std::exchange(replicas_min_, count) != count) schedule_restart();
}

Result<void> LighthouseLink::restart_if_due(Instant now) {
  if (!restart_at_ || now < *restart_at_) return {};
  restart_at_.reset();
  return process_->replace(0);
}

void LighthouseLink::report_end(std::uint64_t instance, const std::string& cause,
                                const actor::ProcExit& exit) {
  if (exit.exit_code < 0 && exit.signal == 0) {
    // Its host is lost, or cut off with a worker that lives.
    orphans_.push_back({instance, cause, exit.instant + run_.timeouts().orphans_end()});
  } else if (reporter_) {
    reporter_->report_dead(instance, quorum::Cause::process_ended, cause, exit.instant);
  }
}

// A lighthouse, new or restarted, tells whom its last record knows. Members that are not this
// controller's workers are dead, or about to be: they were children of the run's earlier
// controllers, of which the lock on its folder says that none is left.
void LighthouseLink::on_record(const quorum::RecordNews& news) {
  if (!news.record) return;
  // On this host they die with their parent.
  const Instant ended = run_.hosts.count > 0 ? run_.began + run_.timeouts().orphans_end() : now();
  for (const auto& member : news.record->members) {
    const bool ours = groups_.find(member.id.instance) != nullptr;
    if (!ours) orphans_.push_back({member.id.instance, "its controller has ended", ended});
  }
  report_orphans();
}

void LighthouseLink::report_orphans() {
  std::erase_if(orphans_, [this](const Orphan& orphan) {
    if (!reporter_ || now() < orphan.ended) return false;
    reporter_->report_dead(orphan.instance, quorum::Cause::launcher, orphan.cause, now());
    return true;
  });
}

void LighthouseLink::on_event(const quorum::Event& event) {
  if (run_.is_ending || filter_(event)) return;
  RunJournal& journal = run_.journal;
  const Instant at{Duration(event.at_ns)};
  Group* const group = groups_.find(event.id.instance);
  switch (event.kind) {
    case quorum::EventKind::fenced:
      return journal.fenced(static_cast<std::uint64_t>(event.epoch), at);
    case quorum::EventKind::started: {
      std::vector<int> replicas;
      for (const quorum::MemberId& member : event.members)
        replicas.push_back(member.replica);
      return journal.epoch_started(static_cast<std::uint64_t>(event.epoch), replicas,
                                   event.base_step, at);
    }
    case quorum::EventKind::expelled:
      // Out of the quorum, but its process may be alive: kill it before it is replaced.
      if (group == nullptr || group->life.expelled() || group->has_left) return;
      if (event.cause == quorum::Cause::link_lost) {
        journal.lost(event.id.replica, at);
      } else {
        journal.died(event.id.replica, std::string(to_string(event.cause)), at);
      }
      if (event.cause == quorum::Cause::silent || event.cause == quorum::Cause::no_status)
        journal.warning(job::Topic::cost, "replica {}: {}", event.id.replica, event.text);
      groups_.tell(*group, ReplicaLifecycle::Expelled{event.cause, event.text});
      return;
    case quorum::EventKind::left:
      // A rank that ends itself for an error says so before it does; its exit follows.
      if (group == nullptr || stops_.is_stopping() || event.text == quorum::planned_leave) return;
      return journal.died(event.id.replica, event.text, at);
    case quorum::EventKind::refused:
      if (group == nullptr) return;
      group->was_refused = true;
      return journal.refused(event.text);
    case quorum::EventKind::waiting_proof: {
      // Of processes that are not its living children the controller has the proof, and has given
      // it: so it is at every resume.
      const auto is_ours = [this](const auto& id) { return groups_.find(id.instance) != nullptr; };
      if (std::ranges::any_of(event.members, is_ours))
        journal.warning(job::Topic::cost, "lighthouse: " + event.text);
      return;
    }
    case quorum::EventKind::trouble:
      return journal.warning(job::Topic::cost, event.text.empty()
                                                   ? std::string(to_string(event.kind))
                                                   : "lighthouse: " + event.text);
    default:
      return;
  }
}

void LighthouseLink::on_unreachable(const Error& error) {
  if (run_.is_ending || !notice_.failed(error.message, now())) return;
  run_.journal.warning(job::Topic::cost,
                       "cannot reach the lighthouse at " + error.message + "; trying again");
}

void LighthouseLink::on_reached() {
  if (notice_.worked() && !run_.is_ending)
    run_.journal.warning(job::Topic::cost, "reached the lighthouse at " + address_);
}

void LighthouseLink::on_refused(const Error& error) {
  if (stops_.has_ended()) return;
  run_.journal.refused(error.message);
  stops_.end({.reason = error.message, .users_mistake = !run_.first_commit});
}

}  // namespace teson::controller

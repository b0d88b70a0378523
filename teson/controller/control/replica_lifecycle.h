#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <variant>
#include <vector>

#include "teson/actor/proc_options.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/quorum/protocol.h"
#include "teson/reliability/policy.h"

namespace teson::controller {

/// Why a replica that has ended cannot be expected to start again.
enum class Stranded : std::uint8_t {
  no,
  no_host,       ///< no host has room for it
  cannot_start,  ///< it fails on the hosts that have room
};

/// One life of a replica, from the spawn of its workers to the spawn of their successors. It is a
/// pure function from events to commands: it reads no clock and touches no process.
///
///     starting ──► training ──► stopping ──► ended
///         └────────────────────────▲
class ReplicaLifecycle {
 public:
  enum class Phase : std::uint8_t {
    starting,
    training,  ///< it has the state
    stopping,  ///< it was expelled, it hangs, or some of its workers have exited
    ended,     ///< all have exited
  };

  /// A starting worker is busy, or has joined the quorum.
  struct Progress {
    std::int32_t shard = 0;
    bool has_joined = false;
  };
  struct Entered {
    std::int64_t epoch = 0;
  };
  /// A worker is about to exit with this error.
  struct Failed {
    Error error;
  };
  struct Expelled {
    quorum::Cause cause{};
    std::string text;
  };
  /// The controller ends it. `is_planned`: that is no failure of the replica or its host.
  struct Dismissed {
    std::string reason;
    bool is_planned = false;
  };
  /// The ranks that its workers keep have failed, so it restarts. That is no evidence against a
  /// host, and their supervisor limits such restarts itself.
  struct ScriptFailed {
    std::string cause;
  };
  struct Exited {
    actor::ProcExit exit;
  };
  /// `watched`: how much of the time since the last tick counts against a start. `start_max` also
  /// ends a start that is busy, since a process spins while it waits for a hung GPU.
  struct Tick {
    Duration watched{};
    Duration start_max = Duration::max();
    bool owes_stack = false;  ///< it has been asked for one
  };
  /// Command::kill_straggler has reached a living process.
  struct Killed {};
  /// When and how the next life begins. Without `at` it is cancelled, or under way.
  struct Scheduled {
    std::optional<Instant> at;
    reliability::Action action{};
    Stranded stranded = Stranded::no;
  };
  using Event = std::variant<Progress, Entered, Failed, Expelled, Dismissed, ScriptFailed, Exited,
                             Tick, Killed, Scheduled>;

  enum class Command : std::uint8_t {
    dump_stacks,     ///< SIGQUIT
    kill,            ///< SIGKILL
    kill_straggler,  ///< SIGKILL, answered by Killed
    report_hang,     ///< of a start, which the lighthouse cannot see
    handle_end,      ///< given once
  };

  /// A start that does nothing for so many heartbeats waits for something that never comes.
  /// In case it was only slow, the limit doubles for the next starts.
  static constexpr int idle_heartbeats_max = 600;

  ReplicaLifecycle(int shards, Duration heartbeat) : shards_(shards), heartbeat_(heartbeat) {}

  std::vector<Command> on(const Event& event, Instant now);

  /// The replica's next life, which may have another number of workers.
  ReplicaLifecycle successor(std::optional<int> shards = {}) const;
  /// The state of a replica number that is not in use: ended, until a start is scheduled.
  ReplicaLifecycle vacant() const;
  bool is_vacant() const { return is_vacant_; }
  /// Whether it could not start, in this life or an earlier one, and has not joined since.
  bool has_failed_to_start() const { return has_failed_to_start_; }

  Phase phase() const;
  bool has_begun() const { return static_cast<int>(begun_.size()) == shards_; }
  /// How long it took until it joined the quorum, once it has.
  std::optional<Duration> start_time() const;
  /// The first epoch of this life, or 0.
  std::int64_t entered_epoch() const { return entered_epoch_; }
  const std::optional<quorum::Cause>& expelled() const { return expelled_; }
  /// Of the first worker that exited; the others exited because of it.
  const std::optional<actor::ProcExit>& exit() const { return exit_; }
  /// Why it ended, in a few words. Needs exit().
  std::string cause() const;
  /// How it was seen to hang, or empty.
  const std::string& hang() const { return hang_; }
  bool was_killed() const { return was_killed_; }
  bool was_planned() const { return was_planned_; }
  bool has_script_failed() const { return has_script_failed_; }
  /// A worker said that it would fail in the same way again.
  bool is_hopeless() const { return is_hopeless_; }
  const Scheduled& next() const { return next_; }
  /// When a Tick or the next start is due.
  Instant deadline() const;

 private:
  std::vector<Command> handle(const Expelled& event, Instant now);
  std::vector<Command> handle(const Exited& event);
  std::vector<Command> handle(const Tick& event, Instant now);

  int shards_;
  Duration heartbeat_;
  std::set<std::int32_t> begun_;
  bool is_vacant_ = false;
  bool has_joined_ = false;
  bool has_failed_to_start_ = false;
  Duration starting_{};
  Duration idle_{};
  int hung_starts_ = 0;  ///< in a row, before this life
  std::int64_t entered_epoch_ = 0;
  std::optional<quorum::Cause> expelled_;
  std::string hang_;
  std::optional<Instant> kill_at_;
  bool was_killed_ = false;
  std::string last_words_;
  bool is_hopeless_ = false;
  bool was_planned_ = false;
  bool has_script_failed_ = false;
  std::optional<actor::ProcExit> exit_;
  int exited_ = 0;
  Scheduled next_{};
};

/// "SIGSEGV", "exit code 3", or what the actor runtime knows.
std::string cause_of(const actor::ProcExit& exit);

}  // namespace teson::controller

#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/job/records.h"

namespace teson::job {

/// A step that the reporting rank has committed. Every rank reports every step.
struct StepReport {
  std::int32_t replica = 0;
  Instant committed{};
  std::uint64_t incarnation = 0;  ///< of the history: after a total loss steps are done again
  StepRecord step;
  LedgerLine ledger;                        ///< of the whole step, not only this rank's lanes
  std::vector<std::int64_t> memory_peaks;   ///< of each rank of the group, bytes (VmHWM)
  std::int64_t steps_planned = 0;           ///< by a script; 0: not known
  std::string nondeterministic_operator{};  ///< the first that this rank has run, if any
};

/// The leader of a replicated actor is between two calls. It reports that about once a second.
struct ServiceReport {
  std::int32_t replica = 0;
  std::int64_t calls = 0;      ///< journaled calls that the state includes
  double waiting_seconds = 0;  ///< for calls, since its last report
  bool is_idle = false;        ///< it has found no call to run
};

/// A line that a script has printed. All workers print the same lines outside items, and more than
/// one may report them, so those have a place in the order of the run.
struct PrintedLine {
  /// The incarnation, the number of rounds before it, and its number since the last of them.
  using Place = std::array<std::uint64_t, 3>;
  std::optional<Place> place;
  bool is_error = false;  ///< it was for standard error
  std::string text;       ///< has several lines only if it is the traceback that ends the script
};

struct CheckpointReport {
  std::int64_t step = 0;
  bool written = false;
  std::string text;     ///< the folder, or why there is none
  std::string trouble;  ///< with older ones; empty: none

  double stall_seconds = 0;  ///< by which it has delayed training
  bool is_snapshot = false;  ///< our own save of a torchrun job, which its script does not see
  bool is_deferred = false;  ///< It has not begun, since another is still being written.
};

/// Where a rank listens.
struct ListeningReport {
  std::int32_t replica = 0;
  std::int32_t shard = 0;
  std::uint64_t instance = 0;  ///< of its group's life
  std::string data_address;
  std::string group_address;
  std::int32_t cores = 0;  ///< that it may use of its host; 0: not known
};

/// A rank that starts is at work, or has just joined the others.
struct StartReport {
  std::int32_t replica = 0;
  std::int32_t shard = 0;
  std::uint64_t instance = 0;  ///< of its group's life
  bool has_joined = false;     ///< from here on they, or the lighthouse, notice if it hangs
  std::int64_t pass_ns = 0;    ///< what a microbatch took in its trial; 0 before that
};

/// The rank has the state and works in this epoch.
struct EnteredReport {
  std::int32_t replica = 0;
  std::uint64_t instance = 0;  ///< of its group's life
  std::int64_t epoch = 0;
  /// The checkpoint that its state came from, if this process began from one.
  std::string checkpoint;
  std::int64_t checkpoint_step = 0;
  std::int64_t parameters = 0;  ///< numbers that the model learns
  std::string execution_class;  ///< of its engine; it names the GPU
};

/// The others wait for a replica.
struct SlowReport {
  std::int32_t replica = 0;
  double ratio = 1;   ///< of its work at a step to what the others would need for it
  std::string phase;  ///< in which it loses most time: "compute" or "applying"
};

/// Weights or moments of some replicas are not those of the others: a bit of memory has changed.
struct StateReport {
  std::uint64_t incarnation = 0;
  std::int64_t step = 0;               ///< in whose vote it was found
  std::int64_t clean_step = 0;         ///< no later checkpoint can be trusted; may be negative
  std::vector<std::int32_t> replicas;  ///< those that differ from most; none if that is not known
};

/// An audit, in which all replicas computed the same wave (train/step/auditor.h).
struct AuditReport {
  struct Computed {
    std::int32_t replica = 0;
    std::uint64_t instance = 0;  ///< of its group's life
    std::string host;            ///< of its first worker
    std::uint64_t digest = 0;
    std::uint64_t repeated = 0;  ///< the digest when it computed the wave a second time
  };
  std::uint64_t incarnation = 0;
  std::int64_t step = 0;        ///< after which it took place
  std::int64_t clean_step = 0;  ///< that of the last clean audit before it
  Duration duration{};
  std::vector<Computed> mismatch;  ///< of all replicas; empty if they agree
};

/// A damaged checkpoint that a rank passed over when it looked for the newest.
struct DamagedCheckpoint {
  std::string path;
  std::string reason;
};

enum class EndKind : std::uint8_t {
  completed,  ///< all steps are done
  stopped,    ///< on request
  failed,
};
std::string_view to_string(EndKind kind);

/// How a run ended: from the rank that speaks for the job, else from the controller, which knows no
/// more than the reason.
struct RunEnd {
  EndKind kind = EndKind::failed;
  std::string reason;
  bool users_mistake = false;  ///< of a failed one: a process refused what it was given
  std::int64_t step = 0;
  std::string weights_sha256;
  std::optional<double> unigram_entropy;
  /// As of StepReport. For the last checkpoint a rank may have needed more than before.
  std::int32_t replica = 0;
  std::vector<std::int64_t> memory_peaks;
};

}  // namespace teson::job

#pragma once

#include <cstdint>
#include <string_view>

#include "teson/job/records.h"

// The typed fields of an EventRecord. Readers go by these, and never by the words of `cause`.
// events.jsonl holds the enumerators' names (docs/formats/run_folder.md).
namespace teson::job {

enum class FailureKind : std::uint8_t {
  sigkill,
  sigterm,
  sigsegv,
  sigabrt,
  sigbus,
  silent,
  hang,
  no_status,
  no_state,
  unreachable,
  mismatch,
  exit_code,
  out_of_memory,
  connection_ended,
  controller_lost,
  other,
};

/// What a warning is about, if a program may want to act on it, or else why the run need not fail.
enum class Topic : std::uint8_t {
  checkpoint_failed,
  storage_stalled,
  host_faulty,  ///< The host is handed in for repair. The console has already said why.
  waiting_for_host,
  resume_differs,
  stopping,  ///< The session is about to end, and its status will say why.
  // These are the only reasons for which a job goes on after any other warning.
  cost,               ///< The result is right, but takes more time or room.
  not_checked,        ///< Nothing contradicts the result, but Tesón cannot confirm it.
  as_under_torchrun,  ///< The script would do the same without Tesón.
};

/// The kind's label in Prometheus, with which a cause of this kind also begins.
std::string_view label_of(FailureKind kind);
/// `cause` is how a process has ended, such as "SIGKILL" or "exit code 3", without a rank or host.
FailureKind failure_kind_of(std::string_view cause);

/// Releases up to 0.5 wrote none of these fields. This derives them from such an event's text.
void classify_stored_event(EventRecord& event);

}  // namespace teson::job

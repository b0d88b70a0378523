#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

#include "teson/base/enum_name.h"

// The controller and python/teson/torchrun/ exchange JSON objects, one on each line. The field
// "kind" names one of these enumerators. python/teson/torchrun/messages.py has a class for each,
// which declares the other fields and their types. A node refuses an order with other fields.
namespace teson::torchrun {

/// A report from a node to the controller, listed in the order of an attempt.
enum class NodeReport : std::uint8_t {
  hello,
  ready,        ///< answers `prepare`
  surveyed,     ///< answers `survey`
  hooked,       ///< a Python process has loaded Tesón's hooks
  output,       ///< what the ranks print
  notice,       ///< a warning; each distinct text is shown once
  refused,      ///< the job cannot run on this node
  store_ended,  ///< the server of the store has failed
  input,        ///< the digest of something on which the result depends
  compared,     ///< a framework's settings differ from those of the earlier session
  must_stop,    ///< going on would harm the user's files
  chose,        ///< the checkpoint that we hand to a framework
  save_wanted,  ///< from the keeper, when another part of the controller asks for a checkpoint
  signalled,    ///< a process that handles the signal has got it
  resting,      ///< answers `poll` before the first step, if the processes begin or cease to work
  stacks,       ///< for the keeper, which answers `teson stacks`
  failed,       ///< a launched process has failed
  exited,       ///< a launched process is over, or has outlived SIGKILL
  idle,         ///< answers `poll` after `terminate`, if no process has worked for five seconds
  ended,        ///< all launched processes are over
  tested,       ///< answers `begin_tests` and `test`
  settled,      ///< answers the last `settle`
};

/// A report about one rank, named by the field "rank". The field "step" counts from the start of
/// the rank's process.
enum class RankReport : std::uint8_t {
  joined,       ///< a process has identified itself as this rank
  returned,     ///< its script has ended without an exception
  left,         ///< the process has ended
  step,         ///< read by Fingerprint::read
  committed,    ///< read by GroupAudit
  sample,       ///< read by Sample::read
  continued,    ///< what a restart has found at its first call of the model
  write,        ///< read by Write::read: the rank is about to change files
  written,      ///< a known writer is done, or a path is known to hold the weights
  moved,        ///< the rank renames or deletes a path
  saved,        ///< its framework has finished a checkpoint
  can_save,     ///< the rank saves on request; by_script: through teson.should_save()
  cannot_save,  ///< the rank's framework no longer saves on request
  held,         ///< answers `hold`
  collectives,  ///< read by Collectives::read: answers `poll`
  blocked,      ///< the rank does not answer `poll`, and neither computes nor waits for data
  stack,        ///< answers `dump_stacks`
  stage_began,  ///< a training loop that Tesón resumes has been called
  stage_ended,  ///< the loop has returned

  snapshot_offered,  ///< after the first step of a stage
  snapshot_written,
  snapshot_failed,  ///< the framework has raised, so other ranks may wait for this one
  snapshot_loaded,
  snapshot_refused,   ///< the rank waits to be killed
  snapshots_removed,  ///< to make room for the script's own save
};

/// An order from the controller to a node. The orders from `verdict` on go to the node's ranks.
enum class Order : std::uint8_t {
  prepare,      ///< put files back, and reserve a port for the store
  survey,       ///< to the first node: look for checkpoints, and for inputs that have changed
  start,        ///< launch the ranks
  signal,       ///< for the processes that handle the signal
  stopping,     ///< the job has been told to stop, so a SIGTERM may have reached the ranks too
  terminate,    ///< a signal for all processes, and SIGKILL after --shutdown-timeout
  dump_stacks,  ///< report where each rank is
  begin_tests,  ///< start the checker, and test this node alone
  test,         ///< test the link to another node
  end_tests,
  settle,     ///< put back or discard kept files, and remove snapshots
  verdict,    ///< the result of the resume check
  may_write,  ///< answers a `write` that waits
  saving,     ///< some rank saves, so all ranks store their random generators of that step
  poll,
  hold,     ///< name the next step boundary, and wait there
  save_at,  ///< go on, and make a checkpoint or a snapshot at that boundary
};

template <typename Kind>
std::optional<Kind> kind_named(std::string_view name) {
  for (std::uint8_t value = 0; enum_name(Kind{value}) != "unknown"; ++value)
    if (enum_name(Kind{value}) == name) return Kind{value};
  return std::nullopt;
}

}  // namespace teson::torchrun

#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

#include "teson/base/enum_name.h"

// The controller and python/teson/torchrun/ exchange JSON objects, one on each line. The field
// "kind" names one of these enumerators, whose comments begin with the other fields. messages.py
// repeats the names.
namespace teson::cluster::torchrun {

/// From a node, in the order of an attempt.
enum class NodeReport : std::uint8_t {
  hello,
  ready,        ///< ranks, address, port, node_rank: it answers `prepare`
  output,       ///< text, error: for standard output, or standard error
  warning,      ///< text: each is shown once
  refused,      ///< text: the job cannot run there
  chose,        ///< paths, has_earlier: the checkpoint that we hand to the script
  save_wanted,  ///< from the keeper, when another part of the controller asks for a checkpoint
  signalled,    ///< signal: a process handles it, and has got it
  stacks,       ///< texts: for the keeper, which answers `teson stacks`
  failed,       ///< rank, cause, traceback: of a launched process
  exited,       ///< clean, survives: a launched process is over, or has outlived SIGKILL
  ended,        ///< all are over
  tested,       ///< round, the fields of `test` for itself alone, and rate, fault or error
  settled,      ///< it answers the last `settle`
};

/// From a rank, so each has a field "rank". A "step" counts from the start of its process.
enum class RankReport : std::uint8_t {
  joined,       ///< world_size, is_tentative (it has only imported torch): a process is this rank
  left,         ///< that process has ended
  step,         ///< a Fingerprint, and seconds, rate, scale, has_diverged, by, torchft_step
  sample,       ///< step, is_of_snapshot, and a Sample
  write,        ///< a Write: it is about to change files
  written,      ///< step, and ends (a known writer is done) or name (this holds the weights)
  moved,        ///< source, target: it renames a path, or deletes it if the target is empty
  saved,        ///< step: its framework has finished a checkpoint
  can_save,     ///< its framework saves on request
  cannot_save,  ///< it no longer does
  held,         ///< boundary: it answers `hold`
  collectives,  ///< total, issued, stuck (Collectives::Stuck): it answers `poll`
  stack,        ///< text: it answers `stacks`

  snapshot_offered,  ///< folder, next_stall, obstacle: after the first step of a stage
  snapshot_written,  ///< step, stage, stall, next_stall, seconds, bytes, free, error
  snapshot_failed,   ///< text: the framework has raised, so other ranks may wait for this one
  snapshot_loaded,
  snapshot_refused,   ///< text, is_final: it waits to be killed
  snapshots_removed,  ///< to make room for the script's own save
  stage_ended,        ///< stage: a framework's training loop has returned
};

/// To a node. Those from `verdict` on go to its ranks.
enum class Order : std::uint8_t {
  prepare,    ///< options, nodes, session, instance, kept, and the fields of `settle`
  start,      ///< see GroupSupervisor::start_ranks
  signal,     ///< signal: for the processes that handle it
  terminate,  ///< signal: for all, and SIGKILL after --shutdown-timeout
  stacks,  ///< records: also read and save the flight recorders, which is safe only before a kill
  begin_tests,  ///< round, is_live: start the checker, and test this node alone
  test,         ///< round, address, port, backend, first_rank, world_size: with another node
  end_tests,
  settle,     ///< restore, discard: labels; snapshots: to remove; kills: all descendants; is_last
  verdict,    ///< verdict: "right" or "doubtful"
  may_write,  ///< rank: it answers a `write` that waits
  poll,
  hold,     ///< name the next step boundary, and wait there
  save_at,  ///< boundary, saves, snapshot: go on, and make a checkpoint or a snapshot there
};

template <typename Kind>
std::optional<Kind> kind_named(std::string_view name) {
  for (std::uint8_t value = 0; enum_name(Kind{value}) != "unknown"; ++value)
    if (enum_name(Kind{value}) == name) return Kind{value};
  return std::nullopt;
}

}  // namespace teson::cluster::torchrun

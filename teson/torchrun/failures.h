#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/json.h"

namespace teson::torchrun {

struct RankFailure {
  /// Decisions go by this, and never by what a text mentions. A rank classifies its own exception
  /// (python/teson/torchrun/exceptions.py), and its node classifies an exit.
  enum class Kind : std::uint8_t {
    exception,      ///< of the script, and none of the next three
    out_of_memory,  ///< an exception for a lack of GPU memory
    gpu_error,      ///< an exception from a GPU's runtime
    collective,     ///< an exception from a collective, its store or torchft
    exit_code,
    signal,  ///< none of the next four
    kill,
    oom_kill,
    crash,  ///< SIGSEGV, SIGBUS, SIGFPE or SIGILL, also if a shell reports it
    abort,  ///< likewise SIGABRT, with which NCCL's watchdog ends a rank too
    hang,
    hang_of_all,  ///< without a suspect, so `rank` is meaningless
    early_end,    ///< the script has ended while other ranks still needed it
  };

  int rank = 0;
  Kind kind = Kind::exception;
  std::string cause;  ///< for people: "SIGKILL", "exit code 3", "hang" or "ValueError: …"
  std::string traceback{};
  std::optional<int> node{};  ///< the node that reported the failure
  /// The script has chosen the exit code, and not a launcher or a shell around it.
  bool is_scripts_status = false;
  /// The script has come to its end, or has exited on purpose, even if a shell reports the status.
  bool has_script_ended = false;

  static RankFailure read(JsonFields& fields, int node);
};

/// Whether the failure may be a mere consequence of another rank's failure, such as an NCCL error,
/// and so says nothing about its own host.
bool is_victim(const RankFailure& failure);
bool is_hang(const RankFailure& failure);
/// Whether SIGKILL has ended the rank, also that of the OOM killer.
bool is_kill(const RankFailure& failure);
/// Whether a damaged checkpoint could cause the failure. `earlier`: the cause of the last failure
/// during training. `was_writing`: the newest save was cut off in the middle of a file.
bool may_be_from_loading(const RankFailure& failure, const std::string& earlier, bool was_writing);
/// Whether the script has raised or exited for a reason that is not the machine's, so that the same
/// data would make it fail again.
bool is_own_error(const RankFailure& failure);
/// Whether the failure is such an error, an error of a GPU, or a crash before the script's end. An
/// abort is none of these, since it may be NCCL's watchdog's.
bool is_own_failure(const RankFailure& failure);
bool is_disk_full(const RankFailure& failure);

/// Picks the root cause among `failures`, which are in order of arrival. A rank whose collective
/// has failed is a victim: of another failure, of a rank whose script has `returned` too early, or
/// else of a suspect's hang.
RankFailure first_cause(const std::vector<RankFailure>& failures, const std::set<int>& suspects,
                        std::optional<int> returned = {});

}  // namespace teson::torchrun

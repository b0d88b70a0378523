#pragma once

#include <array>
#include <cmath>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::job {

/// One line of metrics.jsonl: a committed step, skipped ones included.
struct StepRecord {
  std::int64_t step = 0;  ///< 1 is the first
  /// Mean per token that is learned; NaN if there is none. Not finite: null in the file, with
  /// "non_finite": true if the step was skipped for it; read back as NaN.
  double loss = 0;
  std::int64_t tokens = 0;  ///< trained on so far, this step included
  double tokens_per_s = 0;
  double learning_rate = 0;
  double gradient_norm = 0;  ///< before clipping
  double seconds = 0;        ///< of this step
  int replicas = 0;          ///< that committed it
  std::uint64_t epoch = 0;
  bool skipped = false;  ///< committed without an update, for a non-finite gradient
  // These are 0, and left out of the file, where they are not known.
  std::int64_t batch = 0;  ///< see data.skip_batches; also left out where it equals `step`
  double tflops = 0;       ///< model TFLOP/s per worker
  double mfu = 0;          ///< tflops as a fraction of the device's peak
  /// A hash of the partial sums that gradient_norm is made of. It is the same on every layout.
  std::uint64_t gradient_digest = 0;
  // Of a mixture of experts, and otherwise NaN. A load is an expert's share of its layer's tokens,
  // relative to an even share.
  double router_aux_loss = NAN, expert_load_max = NAN, expert_load_min = NAN;
  std::int64_t wall_ns = 0;  ///< of its commit, as in EventRecord; 0 in runs of earlier releases
  // Of a replicated actor.
  /// It has no gradient: it was committed only to reach a boundary, or an item has failed.
  bool is_empty = false;
  double waiting_seconds = 0;  ///< for calls, since the step before; not part of `seconds`

  /// Unlike a step that merely has no loss, or one whose scaled gradient has overflowed.
  bool has_diverged() const { return !std::isfinite(loss) && !std::isfinite(gradient_norm); }
};

/// A real-valued field of StepRecord, under its name in metrics.jsonl, TensorBoard and the report.
struct StepMetric {
  const char* name = nullptr;
  double StepRecord::* field = nullptr;
  /// It is left out while it is NaN or has its default. Any new one is, since older runs lack it.
  bool is_optional = true;
  bool has_curve = true;  ///< otherwise TensorBoard omits it, and the report takes its median

  bool is_in(const StepRecord& record) const {
    if (record.is_empty) return false;
    return !is_optional || !(std::isnan(record.*field) || record.*field == StepRecord{}.*field);
  }
};

inline constexpr std::array step_metrics = {
    StepMetric{.name = "loss", .field = &StepRecord::loss, .is_optional = false},
    StepMetric{.name = "learning_rate", .field = &StepRecord::learning_rate, .is_optional = false},
    StepMetric{.name = "gradient_norm", .field = &StepRecord::gradient_norm, .is_optional = false},
    StepMetric{.name = "tokens_per_s", .field = &StepRecord::tokens_per_s, .is_optional = false},
    StepMetric{.name = "tflops", .field = &StepRecord::tflops, .has_curve = false},
    StepMetric{.name = "mfu", .field = &StepRecord::mfu, .has_curve = false},
    StepMetric{.name = "router_aux_loss", .field = &StepRecord::router_aux_loss},
    StepMetric{.name = "expert_load_max", .field = &StepRecord::expert_load_max},
    StepMetric{.name = "expert_load_min", .field = &StepRecord::expert_load_min},
};

/// What each says, and with which fields: docs/formats/run_folder.md.
enum class EventKind : std::uint8_t {
  started,
  resumed,
  placed,
  failure,
  epoch,
  recovered,
  rejoin,
  checkpoint,
  evaluation,
  injected,
  refused,
  warning,
  evidence,
  decision,
  action,
  finished,
  rewound,
  audit,
  hardware,
  waited,
};

/// Where the time of a restart went, in the order of its phases.
using RestartPhases = std::vector<std::pair<std::string, Duration>>;

// event_fields.h defines these.
enum class FailureKind : std::uint8_t;
enum class Topic : std::uint8_t;

/// One line of events.jsonl. Fields that are not set are left out of the line.
struct EventRecord {
  EventKind kind = EventKind::warning;
  std::int64_t wall_ns = 0;  ///< since 1970; "time" in the file, ISO 8601, UTC, milliseconds
  Instant at{};              ///< "monotonic_ns"
  std::string host;          ///< name of the machine that it is about
  std::optional<int> replica;
  std::optional<std::int64_t> step;
  std::optional<std::uint64_t> epoch;
  std::string cause;  ///< "SIGKILL", "exit code 3", "hang", "stop", the text of an exception; or
                      ///< what the event says
  std::optional<double> detect_ms, fence_ms, reconfigure_ms, commit_ms,
      rejoin_ms;               ///< see FailureLedger
  std::optional<double> loss;  ///< of an evaluation
  std::optional<double> audit_ms;
  /// How long training stood still: for a checkpoint, or before a failure, or a session's end
  /// or start; or while a replicated actor waited for calls.
  std::optional<double> stall_ms;
  /// Before a start, or a failure, whose `step` is the furthest ever.
  std::optional<std::int64_t> newest_step;
  bool is_snapshot = false;  ///< of a checkpoint
  bool is_planned = false;   ///< of a resume that no failure has caused
  RestartPhases phases{};    ///< of a resume; "phases_ms" in the file, which is not read back
  std::optional<FailureKind> failure_kind{};
  std::optional<int> rank{};     ///< where a failure of `teson torchrun` began
  std::optional<Topic> topic{};  ///< of a warning
};

/// Who computed a lane of a committed step, from which samples.
struct LaneEntry {
  int lane = 0;
  int replica = 0;
  std::int64_t samples = 0;
  std::uint64_t sample_hash =
      0;  ///< 16 hexadecimal digits in the file, since JSON numbers lose bits
  bool operator==(const LaneEntry&) const = default;
};

/// One line of ledger.jsonl: all lanes of one committed step.
struct LedgerLine {
  std::int64_t step = 0;
  std::uint64_t epoch = 0;
  std::vector<LaneEntry> lanes;
  bool operator==(const LedgerLine&) const = default;
};

std::string_view to_string(EventKind kind);

/// One line of JSON, without the newline. Always valid JSON: bytes that are no UTF-8 are replaced,
/// NaN becomes null.
std::string to_json(const StepRecord& record);
std::string to_json(const EventRecord& record);
std::string to_json(const LedgerLine& line);

/// From one line. `invalid`, naming the field, for anything else than what to_json writes; unknown
/// fields are ignored.
Result<StepRecord> parse_step_record(std::string_view line);
Result<EventRecord> parse_event_record(std::string_view line);
Result<LedgerLine> parse_ledger_line(std::string_view line);

/// "2026-11-30T05:39:12.345Z"
std::string iso_time(std::int64_t wall_ns);

inline constexpr std::size_t record_line_bytes_max = 8 << 20;  ///< a ledger line of 65,536 lanes

inline constexpr std::size_t unwritten_bytes_max = 32 << 20;

/// Appends lines to one file. A line is one write(2), so a reader sees whole lines; a crash may
/// leave a cut last line, which open mends: completed if it is a whole record, else cut off. A line
/// that cannot be written (a full disk) is kept and tried again before the next one, up to
/// unwritten_bytes_max of them. Move-only; one thread at a time.
class RecordWriter {
 public:
  static Result<RecordWriter> open(const std::filesystem::path& path);
  Result<void> write(const StepRecord& record) { return write_line(to_json(record)); }
  Result<void> write(const EventRecord& record) { return write_line(to_json(record)); }
  Result<void> write(const LedgerLine& line) { return write_line(to_json(line)); }
  /// A whole JSON text, without newline.
  Result<void> write_line(std::string line);
  /// Makes what was written durable, kept lines too.
  Result<void> sync();
  /// Lines that are not in the file: kept ones, and those there was no room to keep.
  std::int64_t missing() const { return kept_ + lost_; }

 private:
  RecordWriter(Fd fd, std::filesystem::path path) : fd_(std::move(fd)), path_(std::move(path)) {}
  Result<void> flush();
  Fd fd_;
  std::filesystem::path path_;
  std::string unwritten_;  ///< whole lines
  std::int64_t kept_ = 0;  ///< of those
  std::int64_t lost_ = 0;
};

/// Records in the order of their steps; where a step occurs more than once (it was computed again
/// after a resume) the last line counts. A cut last line is left out; any other bad line is
/// `invalid`, with its number. A missing file holds no records.
Result<std::vector<StepRecord>> read_step_records(const std::filesystem::path& path);
Result<std::vector<LedgerLine>> read_ledger(const std::filesystem::path& path);
/// Events in the order of the file.
Result<std::vector<EventRecord>> read_event_records(const std::filesystem::path& path);

/// Lines that were taken out of a file because they are no records of its kind.
struct DamagedLines {
  std::int64_t count = 0;
  std::string first;           ///< what is wrong with the first: "…/metrics.jsonl:5: expected …"
  std::filesystem::path kept;  ///< the file that has them now
};
/// Moves the lines that the functions above refuse to "damaged-NAME" beside the file, behind those
/// of earlier times; all others stay as they are. Record: StepRecord, EventRecord or LedgerLine.
/// Only while nobody writes to the file.
template <typename Record>
Result<DamagedLines> set_aside_damaged_lines(const std::filesystem::path& path);

}  // namespace teson::job

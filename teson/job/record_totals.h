#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"
#include "teson/job/sample_ledger.h"
#include "teson/job/summary.h"

namespace teson::job {

/// Calls `take` for each whole line from byte `offset` on, and moves `offset` past those it took.
Result<void> read_new_lines(const std::filesystem::path& path, std::uint64_t& offset,
                            const std::function<Result<void>(std::string_view)>& take);

/// What a summary needs of metrics.jsonl and ledger.jsonl. A cache in the run's folder keeps it, so
/// that a session reads only the lines that are new. One thread.
class RecordTotals {
 public:
  RecordTotals(RunPaths paths, const Config& config);

  /// Reads the new lines, or all if a file was rewritten, and saves the cache. `invalid` for a
  /// damaged line.
  Result<void> update();

  std::int64_t furthest_step() const { return totals_.furthest_step; }
  std::int64_t furthest_tokens() const { return totals_.furthest_tokens; }
  /// Fills in the losses and the skipped steps, up to summary.steps, and checks the ledger so far.
  LedgerCheck sum_up(Summary& summary) const;

 private:
  /// How far a file has been read, and a digest of the bytes just before that.
  struct Position {
    std::uint64_t offset = 0, digest = 0;
  };
  struct Loss {
    std::int64_t step = 0;  ///< 0: there is none
    std::optional<double> value;
  };
  struct Totals {
    Position metrics, ledger;
    std::int64_t furthest_step = 0, furthest_tokens = 0;
    Loss first, furthest, latest;
    StepRanges skipped;
    LedgerTally lanes;
  };
  Result<void> add_step(std::string_view line);
  std::uint64_t seal(std::string_view bytes) const;

  RunPaths paths_;
  LedgerPlan plan_;
  Totals totals_;
};

}  // namespace teson::job

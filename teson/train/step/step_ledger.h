#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "teson/job/reports.h"
#include "teson/quorum/record.h"
#include "teson/quorum/vote.h"
#include "teson/train/replica.h"
#include "teson/train/step/lane_gradients.h"

namespace teson::train {

/// Records which replica contributed which samples to the running step. Every replica records the
/// whole step, so the record does not depend on who survives. For the others' lanes it has the
/// planned samples: a step whose votes say otherwise is not committed.
class StepLedger {
 public:
  /// The replica outlives this.
  explicit StepLedger(const Replica& replica)
      : replica_(replica), computed_(static_cast<std::size_t>(replica.config().batch.lanes)) {}

  /// Notes the samples that this replica has read for a wave.
  void add_wave(int wave, std::span<const LaneSamples> lanes);
  /// Writes line() and planned() for the epoch's deal. `rank`: this replica among its members.
  void close(const quorum::EpochRecord& epoch, int rank, const LaneGradients& gradients);

  const job::LedgerLine& line() const { return line_; }
  /// By member of the epoch.
  const std::vector<quorum::PlannedLanes>& planned() const { return planned_; }

 private:
  const Replica& replica_;
  std::vector<LaneSamples> computed_;  ///< by lane
  job::LedgerLine line_;
  std::vector<quorum::PlannedLanes> planned_;
};

}  // namespace teson::train

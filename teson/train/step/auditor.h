#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/job/reports.h"
#include "teson/quorum/record.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/step/lane_gradients.h"
#include "teson/train/step/voter.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// Finds hosts that miscompute, which votes cannot, since each wave of a step is computed once. In
/// an audit all replicas compute the same sampled wave and compare its bits. That happens between
/// two steps, in an idle gradient buffer, and changes nothing but TrainingState::audited_step. A
/// replica that cannot load the wave's input again with the same bits takes no part.
///
/// The calls are collectives of the group and the column. They return `aborted` after a mismatch,
/// in every later epoch too: the controller rolls the job back. The arguments outlive it.
class Auditor {
 public:
  using Epoch = quorum::EpochRecord;

  Auditor(const Participant& replica, Membership& membership, const TrainerOptions& options,
          LaneGradients& gradients, Voter& voter)
      : replica_(replica),
        membership_(membership),
        options_(options),
        gradients_(gradients),
        voter_(voter) {}

  /// Agrees on the last clean audit, which a joiner does not know. `is_last`: see audit_if_due.
  Result<void> begin_epoch(comm::Communicator& column, const Epoch& epoch, bool is_last);
  /// Audits before the members' first step, at every audit_interval, when a vote asks for it, and
  /// after their last step (`is_last`). An audit waits for a second replica, and for the end
  /// of an interrupted step.
  Result<void> audit_if_due(comm::Communicator& column, const Epoch& epoch, bool is_last);
  /// Makes an audit due, as it is before the members' first step. All members make this call.
  void audit_next_step() { has_audited_ = false; }
  /// Whether the epoch could audit steps that no audit has covered yet.
  bool has_unaudited_steps(const Epoch& epoch) const;

 private:
  bool is_on(const Epoch& epoch) const;
  Result<void> audit(comm::Communicator& column, const Epoch& epoch);
  /// Collects evidence for the controller's verdict.
  Result<void> examine_mismatch(comm::Communicator& column, const Epoch& epoch);
  Result<void> report_mismatch() const;
  /// Computes the sampled wave, and returns each member's digest of it.
  Result<std::vector<std::uint64_t>> digests(comm::Communicator& column, const Epoch& epoch);
  /// Each member's value, on all ranks of the group.
  template <typename T>
  Result<std::vector<T>> from_members(comm::Communicator& column, const T& own) const;

  const Participant& replica_;
  Membership& membership_;
  const TrainerOptions& options_;
  LaneGradients& gradients_;
  Voter& voter_;
  bool has_audited_ = false;  ///< any of the members, since its start
  bool job_ends_ = false;
  std::optional<job::AuditReport> mismatch_;
};

}  // namespace teson::train

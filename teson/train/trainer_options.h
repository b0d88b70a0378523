#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>

#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/job/inject.h"
#include "teson/job/reports.h"
#include "teson/net/channel.h"
#include "teson/quorum/record.h"

namespace teson::checkpoint {
class AsyncWriter;
}  // namespace teson::checkpoint

namespace teson::train {

class Donor;

/// Builds the communicator of an epoch; ends early, with `aborted`, when the epoch is fenced.
/// A rank found dead is reported to the membership by whoever makes this function.
using Connect = std::function<Result<std::unique_ptr<comm::Communicator>>(
    const quorum::EpochRecord& record, int rank)>;

/// What the trainer of a group's leader tells the outside, always on the step loop's thread. All
/// must be quick. Any may be empty.
struct TrainerEvents {
  /// A step that was committed and applied here.
  std::function<void(const job::StepReport&)> committed;
  /// Whether this replica wants to leave the epoch after the running step.
  std::function<bool(const quorum::EpochRecord&)> wants_to_leave;
  /// It may leave now: all members have committed this step, and audited it if they can.
  std::function<void(std::int64_t step)> may_leave;
  /// This rank follows the members, who have committed this step. Called again and again.
  std::function<void(std::int64_t step)> following;
  /// This rank has the state and is about to work in this epoch.
  std::function<void(std::int64_t epoch, bool was_learner)> entered;
  std::function<void(std::int64_t step, const Error& error)> checkpoint_skipped;
  /// Weights or moments of some replicas are not those of the others. The epoch ends; whoever runs
  /// the job takes all of them back to a state from before.
  std::function<void(const job::StateReport&)> states_differ;
  /// A clean audit, from the rank that speaks for the job; a mismatch, from every replica and again
  /// in each later epoch, until the job is rolled back.
  std::function<void(const job::AuditReport&)> audited;
  /// The others wait for a replica; from the rank that speaks for the job, again and again.
  std::function<void(const job::SlowReport&)> slow;
  /// The last checkpoint is about to be written, and nothing else goes on until it is.
  std::function<void(std::int64_t step)> saving;
  /// Once an epoch at the most; again when a later epoch finds the job finished too.
  std::function<void(const job::RunEnd&)> finished;
};

/// A fault to be put in at a place of the step loop. Returns whether the lane's gradient is to be
/// poisoned; other faults do not return, or throw.
using InjectFault = std::function<bool(std::int64_t step, job::FaultPhase phase)>;

/// What any thread may ask of a rank. The next vote carries it to all others.
struct StepRequests {
  std::atomic<bool> stop = false;        ///< end the job at a step boundary, with a checkpoint
  std::atomic<bool> checkpoint = false;  ///< write one there and go on
};

struct TrainerOptions {
  int replica = 0;
  Connect connect;
  checkpoint::AsyncWriter* checkpoints = nullptr;  ///< null: none are written
  Donor* donor = nullptr;                          ///< null: nobody can follow this rank
  std::optional<net::ChannelOptions> to_donors{};  ///< none: it follows nobody
  TrainerEvents events;
  std::shared_ptr<StepRequests> requests = std::make_shared<StepRequests>();
  InjectFault inject;
  /// Whether an injected fault distorts the gradients that this rank computes in or after a step.
  std::function<bool(std::int64_t step)> miscomputes = [](std::int64_t) { return false; };
  /// Surround every attempt at a step, its update included: a profiler's way in. An epoch that
  /// ends between two steps calls `end_attempt` alone.
  std::function<void(std::int64_t step, int replicas)> begin_attempt = [](std::int64_t, int) {};
  std::function<void(bool is_complete)> end_attempt = [](bool) {};
};

}  // namespace teson::train

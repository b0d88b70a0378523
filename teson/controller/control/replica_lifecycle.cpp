#include "teson/controller/control/replica_lifecycle.h"

#include <algorithm>
#include <chrono>

#include <fmt/format.h>

#include "teson/base/signal_name.h"
#include "teson/quorum/rules.h"

namespace teson::controller {
namespace {

// A hung worker gets this long to print its stack.
constexpr Duration stack_wait = std::chrono::seconds(2);
constexpr int idle_doublings_max = 3;

}  // namespace

std::vector<ReplicaLifecycle::Command> ReplicaLifecycle::on(const Event& event, Instant now) {
  if (const auto* expelled = std::get_if<Expelled>(&event)) return handle(*expelled, now);
  if (const auto* exited = std::get_if<Exited>(&event)) return handle(*exited);
  if (const auto* tick = std::get_if<Tick>(&event)) return handle(*tick, now);
  if (const auto* dismissed = std::get_if<Dismissed>(&event)) {
    last_words_ = dismissed->reason;
    was_planned_ = dismissed->is_planned;
    return {Command::kill};
  }
  if (const auto* script = std::get_if<ScriptFailed>(&event)) {
    last_words_ = script->cause;
    has_script_failed_ = true;
  } else if (const auto* progress = std::get_if<Progress>(&event)) {
    begun_.insert(progress->shard);
    has_joined_ |= progress->has_joined;
    if (progress->has_joined) has_failed_to_start_ = false;
    idle_ = {};
  } else if (const auto* entered = std::get_if<Entered>(&event)) {
    if (entered_epoch_ == 0) entered_epoch_ = entered->epoch;
    has_joined_ = true;
    has_failed_to_start_ = false;
  } else if (const auto* failed = std::get_if<Failed>(&event)) {
    last_words_ = failed->error.message;
    is_hopeless_ = failed->error.kind == ErrorKind::invalid && !expelled_;
  } else if (const auto* scheduled = std::get_if<Scheduled>(&event)) {
    next_ = *scheduled;
    is_vacant_ &= !next_.at;
    has_failed_to_start_ |= next_.stranded == Stranded::cannot_start;
  } else {
    was_killed_ = true;
  }
  return {};
}

// It may be alive, stopped or cut off, and must be dead before it is replaced.
std::vector<ReplicaLifecycle::Command> ReplicaLifecycle::handle(const Expelled& event,
                                                                Instant now) {
  if (expelled_) return {};
  expelled_ = event.cause;
  if (phase() == Phase::ended) return {};
  if (event.cause == quorum::Cause::hang) {
    hang_ = event.text;
    kill_at_ = now + stack_wait;
    return {Command::dump_stacks};
  }
  if (event.cause != quorum::Cause::link_lost) return {Command::kill_straggler};
  // A broken link is usually the first sign of a death, whose cause the exit is about to tell.
  kill_at_ = now + 2 * heartbeat_;
  return {};
}

std::vector<ReplicaLifecycle::Command> ReplicaLifecycle::handle(const Exited& event) {
  std::vector<Command> commands;
  if (!exit_) {
    exit_ = event.exit;
    commands.push_back(Command::kill);
  }
  if (++exited_ == shards_) {
    kill_at_.reset();
    commands.push_back(Command::handle_end);
  }
  return commands;
}

// Workers may wait for one of them that is busy, so a start is idle only if all are.
std::vector<ReplicaLifecycle::Command> ReplicaLifecycle::handle(const Tick& event, Instant now) {
  if (kill_at_ && now >= *kill_at_ && event.owes_stack && !hang_.empty())
    kill_at_ = now + stack_wait;
  if (kill_at_ && now >= *kill_at_) {
    kill_at_.reset();
    return {Command::kill_straggler};
  }
  if (phase() != Phase::starting || !has_begun() || has_joined_) return {};
  starting_ += event.watched;
  idle_ += event.watched;
  const Duration idle_max =
      (idle_heartbeats_max << std::min(hung_starts_, idle_doublings_max)) * heartbeat_;
  if (idle_ >= idle_max) {
    hang_ = fmt::format("it has done nothing for {:g} s, and has not joined the others yet ({})",
                        to_seconds(idle_max), quorum::timeout_advice);
  } else if (starting_ >= event.start_max) {
    hang_ = fmt::format("it has been starting for {:.0f} s, far longer than the others did ({})",
                        to_seconds(starting_), quorum::timeout_advice);
  } else {
    return {};
  }
  kill_at_ = now + stack_wait;
  return {Command::report_hang, Command::dump_stacks};
}

ReplicaLifecycle ReplicaLifecycle::successor(std::optional<int> shards) const {
  ReplicaLifecycle life(shards.value_or(shards_), heartbeat_);
  life.has_failed_to_start_ = has_failed_to_start_;
  if (!has_joined_) life.hung_starts_ = hung_starts_ + (hang_.empty() ? 0 : 1);
  return life;
}

ReplicaLifecycle ReplicaLifecycle::vacant() const {
  ReplicaLifecycle life(shards_, heartbeat_);
  life.is_vacant_ = true;
  life.exited_ = shards_;
  return life;
}

ReplicaLifecycle::Phase ReplicaLifecycle::phase() const {
  if (exited_ >= shards_) return Phase::ended;
  if (exit_ || expelled_ || !hang_.empty()) return Phase::stopping;
  return entered_epoch_ != 0 ? Phase::training : Phase::starting;
}

std::optional<Duration> ReplicaLifecycle::start_time() const {
  return has_joined_ ? std::optional(starting_) : std::nullopt;
}

std::string ReplicaLifecycle::cause() const {
  return last_words_.empty() && exit_ ? cause_of(*exit_) : last_words_;
}

Instant ReplicaLifecycle::deadline() const {
  return std::min(kill_at_.value_or(Instant::max()), next_.at.value_or(Instant::max()));
}

std::string cause_of(const actor::ProcExit& exit) {
  if (!exit.cause.empty()) return exit.cause;
  if (exit.signal == 0) return fmt::format("exit code {}", exit.exit_code);
  return signal_name(exit.signal);
}

}  // namespace teson::controller

#include "teson/torchrun/teardown.h"

#include <chrono>
#include <utility>

namespace teson::torchrun {
namespace {

// A rank that raises needs about this long to exit, which is when torchrun ends the other ranks.
// Meanwhile they may finish a `finally` block, or report the error that was the real cause.
constexpr Duration exit_wait = std::chrono::seconds(2);

}  // namespace

void Teardown::on_failed(RankFailure failure, Instant now) {
  if (failures_.empty()) failed_at_ = now;
  failures_.push_back(std::move(failure));
}

void Teardown::on_hang(RankFailure failure, bool may_be_slow) {
  may_be_slow_ = may_be_slow;
  failures_.push_back(std::move(failure));
}

void Teardown::on_exited(int node, bool is_clean, bool survives, Instant now) {
  last_exit_at_ = now;
  has_clean_exits_ &= is_clean;
  if (survives) nodes_with_survivors_.insert(node);
}

int Teardown::on_idle(int node, Instant now) {
  // An idle rank may have been waiting for the one that has just finished its save and exited.
  if (now < last_exit_at_ + exit_wait) return 0;
  idle_nodes_.insert(node);
  return static_cast<int>(idle_nodes_.size());
}

bool Teardown::is_exit_overdue(Instant now) const {
  return now > failed_at_ + exit_wait;
}

RankFailure Teardown::first_failure(const Stalls& stalls) const {
  return first_cause(failures_, stalls.lasting_suspects(),
                     returned_.empty() ? std::nullopt : std::optional(returned_.front()));
}

// Whatever its message, an error that ends a long wait within a step may be a timeout.
bool Teardown::has_hidden_cause(const Stalls& stalls) const {
  const RankFailure first = first_failure(stalls);
  return is_hang(first) || is_victim(first) || stalls.stuck() >= Stalls::lasting_min;
}

}  // namespace teson::torchrun

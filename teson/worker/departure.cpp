#include "teson/worker/departure.h"

#include <algorithm>
#include <chrono>

#include "teson/base/world.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/train/recovery/links.h"

namespace teson::worker {

bool Departure::is_due(const quorum::EpochRecord& epoch) const {
  // The controller may not know yet that some of those who stay have died.
  const auto staying = control.staying();
  const auto holders = std::ranges::count_if(
      staying, [&](std::uint64_t instance) { return quorum::rank_of(epoch, instance) >= 0; });
  return holders >= min_replicas;
}

void Departure::leave_if_asked(std::int64_t step) const {
  using namespace std::chrono_literals;
  if (control.staying().empty() || !links.leave_quorum(quorum::planned_leave, 200ms)) return;
  // The others go on while a checkpoint is finished here.
  while (!control.stopping()) {
    const auto waited = writer.wait(100ms);
    if (waited || waited.error().kind != ErrorKind::timed_out) break;
  }
  (void)observer.call<&job::RunObserver::left>(order.replica, order.instance, step).wait();
  exit_at_once(0);
}

}  // namespace teson::worker

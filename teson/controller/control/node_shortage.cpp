#include "teson/controller/control/node_shortage.h"

#include <algorithm>
#include <chrono>

namespace teson::controller {
namespace {

// An autoscaler provides a node and pulls the image within this time.
constexpr Duration new_pods_max = std::chrono::minutes(30);

}  // namespace

int suspects_max(int nodes) {
  return std::clamp(nodes / 2 + 1, 3, 8);
}

Remedy choose_remedy(const NodeShortage& shortage) {
  const bool blames_job = shortage.suspects >= suspects_max(shortage.nodes);
  // Growing disturbs nobody, so it waits for nothing.
  if (shortage.renewal == hosts::Scheduler::Renewal::grow && !blames_job) {
    if (shortage.stalled >= new_pods_max && !shortage.may_improve) return Remedy::fail;
    return shortage.has_bad_hosts ? Remedy::grow : Remedy::wait;
  }
  if (shortage.may_improve) return Remedy::wait;
  // Stranded replicas are restarted on the healthy hosts, so the job goes on at a smaller size.
  const bool can_train = shortage.has_quorum || (shortage.has_room_for_quorum && !blames_job);
  if (!shortage.renewal) return shortage.is_stuck && !can_train ? Remedy::fail : Remedy::wait;
  // Under a scheduler, idle nodes cost their owner, so a run that cannot train gives them back.
  if (shortage.renewal == hosts::Scheduler::Renewal::none || blames_job)
    return can_train ? Remedy::wait : Remedy::fail;
  if (shortage.supply == hosts::Scheduler::Supply::enough) return Remedy::requeue;
  if (can_train) return Remedy::wait;
  // The queue is the place to wait for nodes that are down, but not for those that are excluded.
  return shortage.stalled || shortage.supply == hosts::Scheduler::Supply::too_few ? Remedy::fail
                                                                                  : Remedy::requeue;
}

}  // namespace teson::controller

#include "teson/cluster/control/audit_budget.h"

#include <algorithm>

namespace teson::cluster {

AuditBudget::Answer AuditBudget::failed(const AuditVerdict& verdict) {
  const bool is_sure = verdict.kind == AuditVerdict::Kind::faulty;
  const bool names_only_suspects = std::ranges::includes(suspects_, verdict.hosts);
  suspects_ = is_sure ? std::set<std::string>() : verdict.hosts;
  (void)failures_.next(0);
  if (failures() <= rollbacks_max) return Answer::roll_back;
  if (!names_only_suspects || failures() > 2 * rollbacks_max) return Answer::give_up;
  if (is_sure) return Answer::roll_back;
  wait_until_ = now() + spare_wait;
  return Answer::wait_for_spare;
}

AuditBudget::Answer AuditBudget::look_for_spare(int spares, bool may_grow) {
  if (spares == 0 && may_grow && now() < wait_until_) return Answer::wait_for_spare;
  wait_until_.reset();
  return spares > 0 ? Answer::roll_back : Answer::give_up;
}

}  // namespace teson::cluster

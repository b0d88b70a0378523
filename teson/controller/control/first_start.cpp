#include "teson/controller/control/first_start.h"

#include <algorithm>
#include <cstddef>
#include <iterator>
#include <utility>

#include "teson/controller/control/node_shortage.h"

namespace teson::controller {

void FirstStart::failed(int replica, const std::string& host, const std::string& reason) {
  failed_.insert(replica);
  suspects_.emplace(host, reason);
}

FirstStart::Verdict FirstStart::judge(int spares, bool may_grow, Instant now) {
  if (std::ssize(failed_) < replicas_) return Verdict::wait;
  if (std::max<std::ptrdiff_t>(std::ssize(suspects_), trials_ + 1) >= suspects_max(nodes_))
    return Verdict::blame_job;
  if (spares == 0) {
    all_failed_at_ = all_failed_at_.value_or(now);
    return may_grow && now < *all_failed_at_ + spare_wait ? Verdict::wait : Verdict::blame_job;
  }
  ++trials_;
  failed_.clear();
  all_failed_at_.reset();
  abandoned_ = suspects_;
  return Verdict::try_spares;
}

std::map<std::string, std::string> FirstStart::take_abandoned() {
  return std::exchange(abandoned_, {});
}

}  // namespace teson::controller

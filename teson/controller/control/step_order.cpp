#include "teson/controller/control/step_order.h"

#include <algorithm>
#include <iterator>
#include <utility>

namespace teson::controller {

std::vector<job::StepReport> StepOrder::add(const job::StepReport& report) {
  if (report.incarnation < incarnation_) return {};  // of a history that was lost meanwhile
  std::vector<job::StepReport> due;
  if (std::exchange(incarnation_, report.incarnation) < report.incarnation) {
    due = release(Instant::max());
    step_.reset();
  }
  held_.emplace(report.step.step, report);
  std::ranges::move(release(report.committed), std::back_inserter(due));
  return due;
}

std::vector<job::StepReport> StepOrder::release(Instant now) {
  std::vector<job::StepReport> due;
  while (!held_.empty()) {
    auto& [step, report] = *held_.begin();
    if (!has_reached(step - 1) && now < report.committed + wait_max) break;
    step_ = std::max(step, step_.value_or(step));
    committed_ = report.committed = std::max(committed_, report.committed);
    due.push_back(std::move(report));
    held_.erase(held_.begin());
  }
  return due;
}

bool StepOrder::has_reached(std::int64_t step) const {
  return step_ ? step <= *step_ : beginnings_.contains(step);
}

}  // namespace teson::controller

#include "teson/hosts/launchers/scheduler.h"

#include <chrono>

#include "teson/base/parse_number.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {

Duration Scheduler::notice() const {
  return std::chrono::seconds(parse_number<std::uint16_t>(variable(notice_variable)).value_or(0));
}

// SLURM may send its signal a minute early.
bool Scheduler::is_at_time_limit() {
  return time_left().value_or(Duration::max()) <= notice() + std::chrono::minutes(1);
}

}  // namespace teson::hosts

#include "teson/hosts/launchers/scheduler.h"

#include <chrono>
#include <cstdlib>

#include "teson/base/parse_number.h"
#include "teson/hosts/launchers/kubernetes/kubernetes.h"
#include "teson/hosts/launchers/slurm/slurm.h"
#include "teson/hosts/programs.h"

namespace teson::cluster {

Duration Scheduler::notice() const {
  return std::chrono::seconds(parse_number<std::uint16_t>(variable(notice_variable)).value_or(0));
}

// SLURM may send its signal a minute early.
bool Scheduler::is_at_time_limit() {
  return time_left().value_or(Duration::max()) <= notice() + std::chrono::minutes(1);
}

std::unique_ptr<Scheduler> current_scheduler(const job::RunPaths& paths) {
  if (const char* job = std::getenv(pods_job_variable)) return kubernetes_scheduler(job);
  const char* const job = std::getenv("SLURM_JOB_ID");
  return job != nullptr ? slurm_scheduler(job, paths) : nullptr;
}

}  // namespace teson::cluster

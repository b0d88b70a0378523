#include "teson/cluster/control/evaluation.h"

#include <chrono>
#include <csignal>
#include <system_error>
#include <utility>

#include <fmt/format.h>

#include "teson/base/host_name.h"
#include "teson/cluster/worker_program.h"

namespace teson::cluster {
namespace {

// One that takes longer hangs.
constexpr Duration evaluation_max = std::chrono::hours(1);

}  // namespace

void Evaluation::add(std::int64_t step, std::filesystem::path checkpoint) {
  next_ = Checkpoint{step, std::move(checkpoint)};
}

bool Evaluation::tick(bool training_goes_on) {
  if (call_ && call_->done()) take(std::exchange(call_, std::nullopt)->wait());
  std::error_code code;
  if (call_) return true;
  if (!next_ || !std::filesystem::exists(next_->path, code)) return false;
  measured_ = *std::exchange(next_, std::nullopt);
  if (const auto started = start(); !started) {
    take(Failure(started.error()));
    return next_.has_value();
  }
  call_ = evaluator_->within(evaluation_max)
              .call_one<&job::Evaluator::evaluate>(measured_.path.string(), training_goes_on);
  return true;
}

// The process, unless it lives.
Result<void> Evaluation::start() {
  if (procs_ && host_->name() != host_name() && host_->is_gone()) {
    evaluator_.reset();
    procs_.reset();
  }
  const bool has_ended = measured_.tries > 0 || (procs_ && procs_->exit_of(0));
  if (procs_) return has_ended ? procs_->replace(0) : Result<void>();
  TESON_TRY(const WorkerProgram worker, worker_program(run_.config));
  actor::ProcOptions options;
  options.name = "evaluation";
  options.program = worker.program;
  options.arguments = [worker](const actor::ProcPlace&) { return worker.arguments; };
  options.environment = [worker](const actor::ProcPlace&) { return worker.environment; };
  options.log_file = [this](const actor::ProcPlace&) {
    return run_.paths.logs() / "evaluation.log";
  };
  // There is nothing that it would have to save.
  options.stop_grace = options.term_grace = Duration::zero();
  const bool needs_gpu = run_.config.train.device == job::DeviceKind::cuda;
  host_ = (workers_.hosts() ? workers_.hosts()->evaluation_host(needs_gpu) : std::nullopt)
              .value_or(actor::this_host(workers_.system()));
  TESON_TRY(procs_, host_->spawn_procs({{"evaluation", 1}}, std::move(options)));
  procs_->on_failure([](const actor::ProcExit&) {});  // the call tells of it
  evaluator_ = procs_->spawn<job::Evaluator>("evaluator", run_.paths.dir.string(),
                                             workers_.order().prepared);
  return {};
}

void Evaluation::take(Result<double> loss) {
  if (loss) return run_.journal.evaluated(measured_.step, *loss);
  const ErrorKind kind = loss.error().kind;
  if (kind == ErrorKind::timed_out) (void)procs_->kill(0, SIGKILL);
  std::error_code code;
  if (next_ && !std::filesystem::exists(measured_.path, code)) return;  // it was slower than they
  const bool again = kind == ErrorKind::disconnected && !next_ && ++measured_.tries < tries_max;
  if (again) next_ = measured_;
  run_.journal.warning(fmt::format(
      "{} step {}: {}",
      again ? "measuring the validation loss again of" : "there is no validation loss of",
      measured_.step, loss.error().message));
}

}  // namespace teson::cluster

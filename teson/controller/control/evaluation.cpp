#include "teson/controller/control/evaluation.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file_exists.h"
#include "teson/base/host_name.h"
#include "teson/base/url.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"

namespace teson::controller {
namespace {

// One that takes longer hangs.
constexpr Duration evaluation_max = std::chrono::hours(1);

// Asking a bucket could keep the controller waiting.
bool is_here(const std::filesystem::path& checkpoint) {
  return is_url(checkpoint) || file_exists(checkpoint);
}

}  // namespace

Evaluation::Evaluation(const RunContext& run, MeshWorkers& workers) : run_(run), workers_(workers) {
  if (!keeps_best()) return;
  // Earlier sessions may have ended before these were validated.
  for (const auto& entry :
       checkpoint_store(run.config).list().value_or(std::vector<checkpoint::Entry>())) {
    if (const auto reader = checkpoint::Reader::open(entry.path);
        reader && !reader->validation_loss())
      waiting_.push_front({static_cast<std::int64_t>(entry.id.step), entry.path});
  }
}

void Evaluation::add(std::int64_t step, std::filesystem::path checkpoint, bool is_due) {
  is_due_ = is_due || (is_due_ && !waiting_.empty());
  std::erase_if(waiting_, [&](const auto& one) { return !keeps_best() || one.path == checkpoint; });
  waiting_.push_back({step, std::move(checkpoint)});
}

void Evaluation::finish() {
  if (!keeps_best()) return;
  const checkpoint::Store store = checkpoint_store(run_.config);
  const auto keep = static_cast<std::size_t>(run_.config.checkpoint.keep);
  const auto best = store.remove_old(keep, checkpoint::Verify::sizes).and_then([&](const auto&) {
    return store.best();
  });
  if (!best)
    return run_.journal.warning(job::Topic::cost,
                                "old checkpoints were not removed: " + best.error().message);
  if (!best->empty())
    run_.journal.show(fmt::format("best checkpoint: {}", best->front().path.string()));
}

bool Evaluation::tick(bool training_goes_on) {
  if (call_ && call_->done()) take(std::exchange(call_, std::nullopt)->wait());
  if (call_) return true;
  if (training_goes_on && !is_due_) return false;
  // Others are still being copied here, or were set aside.
  const auto next = std::ranges::find_if(waiting_, is_here, &Checkpoint::path);
  if (next == waiting_.end()) return false;
  measured_ = *next;
  waiting_.erase(next);
  if (const auto started = start(); !started) {
    take(Failure(started.error()));
    return !waiting_.empty();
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
  TESON_TRY(hosts::WorkerProgram worker, run_.hosts.container
                                             ? hosts::contained_worker_program(run_.config)
                                             : hosts::worker_program(run_.config));
  worker.environment.merge(hosts::named_variables(run_.hosts.variables));
  actor::ProcOptions options;
  options.name = "evaluation";
  options.heartbeat = run_.timeouts().ping();
  options.attach_deadline = run_.timeouts().attach();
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

void Evaluation::take(Result<std::vector<double>> loss) {
  if (loss) {
    // In a bucket the evaluator has noted it. It may have only a copy of a local one.
    if (keeps_best() && !is_url(measured_.path))
      (void)checkpoint::record_validation_loss(measured_.path,
                                               loss->front());  // else it just stays
    return run_.journal.evaluated(measured_.step, loss->front(), std::span(*loss).subspan(1));
  }
  const ErrorKind kind = loss.error().kind;
  if (kind == ErrorKind::timed_out) (void)procs_->kill(0, SIGKILL);
  const bool is_superseded = !waiting_.empty() && !keeps_best();
  const bool may_be_gone =
      !is_here(measured_.path) || (is_url(measured_.path) && kind == ErrorKind::aborted);
  if (!waiting_.empty() && may_be_gone) return;  // it was slower than they
  const bool again =
      kind == ErrorKind::disconnected && !is_superseded && ++measured_.tries < tries_max;
  if (again) waiting_.push_front(measured_);
  run_.journal.warning(
      job::Topic::not_checked, "{} step {}: {}",
      again ? "measuring the validation loss again of" : "there is no validation loss of",
      measured_.step, loss.error().message);
}

}  // namespace teson::controller

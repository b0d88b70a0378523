#include "teson/torchrun/coverage.h"

#include <chrono>
#include <string>
#include <utility>

#include <fmt/format.h>

namespace teson::torchrun {
namespace {

constexpr Duration first_python_max = std::chrono::minutes(1);
constexpr Duration quiet_check_max = std::chrono::minutes(1);
constexpr Duration first_step_max = std::chrono::minutes(5);
constexpr std::chrono::minutes first_save_max(30);

std::string what_a_restart_runs(const std::string& resume) {
  return "a restart runs the same command" + (resume.empty() ? "" : " with " + resume);
}

}  // namespace

void Coverage::look(const Progress& progress, Duration elapsed, bool has_hooks) {
  if (job_.history.steps.empty() && elapsed > (has_hooks ? first_step_max : first_python_max))
    on_unseen_steps(has_hooks);
  if (told_ == Told::saves || progress.step() == 0) return;
  const Save* const saved = job_.history.newest_complete_save();
  // A check usually gets its checkpoint soon.
  if (saved == nullptr && elapsed < quiet_check_max && job_.settings.checks_restart) return;
  if (told_ < Told::steps || saved != nullptr) {
    told_ = saved != nullptr ? Told::saves : Told::steps;
    const int ranks = progress.world_size();
    const bool is_export = saved != nullptr && saved->content == Save::Content::weights;
    run_.journal.show(fmt::format(
        "teson sees the steps of {} on {} rank{}, {}{}; {}",
        progress.optimizer().empty() ? "a hand-written optimizer" : progress.optimizer(), ranks,
        ranks == 1 ? "" : "s",
        saved != nullptr ? fmt::format("and the checkpoint '{}'", saved->name)
                         : "but no checkpoint yet",
        is_export ? " without optimizer state" : "", what_a_restart_runs(job_.settings.resume)));
  } else if (told_ == Told::steps && elapsed > first_save_max &&
             job_.history.notes.snapshot.path.empty()) {
    told_ = Told::no_saves;
    run_.journal.warning(
        job::Topic::cost,
        fmt::format("no checkpoint was seen in {} minutes, so a failure may cost all steps. Save "
                    "more often, "
                    "as with teson.should_save(), or name the script's checkpoints, as in "
                    "--resume='--load {{out/step_*}}'",
                    first_save_max.count()));
  }
}

void Coverage::on_unseen_steps(bool has_hooks) {
  if (!std::exchange(job_.history.notes.has_unseen_steps, true))
    job_.record_notes(/*is_durable=*/true);
  if (told_ != Told::nothing || job_.settings.resume_check == Settings::ResumeCheckMode::off)
    return;
  told_ = Told::no_steps;
  run_.journal.warning(
      job::Topic::not_checked,
      fmt::format("no step was seen so far, so {}, and is not checked. {}",
                  what_a_restart_runs(job_.settings.resume),
                  has_hooks ? "Steps are seen once every rank updates the weights of a torch module"
                            : "No Python has loaded our hooks: a wrapper must pass on PYTHONPATH "
                              "and TESON_NODE, and leave out python's -I and -S"));
}

}  // namespace teson::torchrun

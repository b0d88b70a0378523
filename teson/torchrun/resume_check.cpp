#include "teson/torchrun/resume_check.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

namespace teson::torchrun {
namespace {

// For so many steps, ranks sample each further optimizer before its first update.
constexpr std::int64_t round_steps = 16;

}  // namespace

void ResumeCheck::on_sample(std::int64_t count, Sample sample) {
  if (sample.is_saved) return;
  has_new_samples_ |= count == steps_before_;
  samples_[count].push_back(std::move(sample));
}

void ResumeCheck::on_step(std::int64_t count, const std::map<int, Fingerprint>& ranks) {
  const Fingerprint all = sum_of(ranks);
  if (count_ > 0 && std::exchange(has_new_samples_, false))
    landing_ = locate_after(steps_before_, landing_ranks_);
  if (count_ == 0 || all.before != last_.after) {
    Landing next = locate_after(count - 1, ranks);
    if (count_ == 0 || replaces_landing(next, all.before.optimizer != last_.after.optimizer)) {
      landing_ = std::move(next);
      landing_ranks_ = ranks;
      steps_before_ = count - 1;
    }
  }
  count_ = count;
  last_ = all;
}

// The state also jumps if a script clamps its weights, or turns to another optimizer.
bool ResumeCheck::replaces_landing(const Landing& next, bool has_optimizer_jumped) const {
  const bool only_repeats = next.step == position();
  const Save* const saved = history_.newest_complete_save();
  const bool has_caught_up = landing_.step == 0 && saved != nullptr && next.step >= saved->step;
  if (next.kind == Landing::Kind::checked) return !only_repeats || has_caught_up;
  if (landing_.step > 0) return next.is_wrong() && next.step > position();
  if (next.kind == Landing::Kind::wrong_state) return !only_repeats;
  return has_optimizer_jumped && !only_repeats && !next.is_unknown;
}

Landing ResumeCheck::locate_after(std::int64_t count,
                                  const std::map<int, Fingerprint>& ranks) const {
  const auto samples = samples_.find(count);
  Landing landing =
      locate(history_, ranks, samples != samples_.end() ? samples->second : Samples());
  const Save* const saved = history_.newest_complete_save(Save::Content::state);
  if (!landing.is_wrong() && !expects_older_ && saved != nullptr && saved->step > landing.step) {
    landing.kind = Landing::Kind::doubtful;
    landing.text += fmt::format("; the script did not load its newer checkpoint '{}', of step {}",
                                saved->name, saved->step);
  }
  return landing;
}

Landing ResumeCheck::landing() const {
  Landing landing = locate_after(steps_before_, landing_ranks_);
  if (landing.kind != Landing::Kind::starts_over) return landing;
  // A stop would save no work if the checkpoint cannot be resumed, or ends a stage.
  const std::int64_t saved = history_.newest_complete_save()->step;
  const bool is_export = history_.newest_complete_save(Save::Content::state) == nullptr;
  if (is_export || (position() >= saved && history_.begins_stage(saved, saved + 1)))
    landing.kind = Landing::Kind::doubtful;
  return landing;
}

bool ResumeCheck::is_settled() const {
  if (landing_.kind > Landing::Kind::unchecked) return false;
  return !landing_.has_idle_units || count_ - steps_before_ > round_steps;
}

bool ResumeCheck::repeats_stage() const {
  const Save* const saved = history_.newest_complete_save();
  return saved != nullptr && landing_.step < saved->step &&
         history_.begins_stage(position(), saved->step + 1);
}

bool ResumeCheck::is_due_before(const Write& write, bool needs_paths) const {
  bool has_saved_here = false;
  for (const Save& save : history_.saves) {
    if (!save.is_complete) continue;
    if (save.step > position() && is_within(write.replaces, save.name)) return true;
    has_saved_here |= save.step == position() && (save.is_in_background || !needs_paths);
  }
  // Native code may write without a further report, so then the export must do.
  const bool is_wrong = landing_.kind == Landing::Kind::wrong_state && !needs_paths;
  const bool saves = write.save.content != Save::Content::unknown &&
                     (!write.save.paths.empty() || has_saved_here || is_wrong);
  return saves && !repeats_stage();
}

}  // namespace teson::torchrun

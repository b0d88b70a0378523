#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/torchrun/job_progress.h"
#include "teson/torchrun/messages.h"
#include "teson/torchrun/resume_check.h"
#include "teson/torchrun/saves.h"

namespace teson::torchrun {

/// Turns the reports of one attempt's ranks into the job's steps and checkpoints. After a restart,
/// steps are held back until the verdict (the result of the resume check), since only the accepted
/// Landing gives their step numbers.
class Progress {
 public:
  /// `expects_older`: as for ResumeCheck.
  Progress(const controller::RunContext& run, JobProgress& job, int replica, bool expects_older);

  void set_world_size(int world_size) { world_size_ = world_size; }
  int world_size() const { return world_size_; }
  /// Handles the reports joined, step, sample, continued, written, moved and saved.
  void on_report(int rank, RankReport kind, JsonFields& message);
  void on_write(Write write);
  /// Records an input's digest, but not before the attempt's first step: until then, the run's
  /// result still comes from the earlier inputs.
  void on_input(const std::string& name, const std::string& digest);
  /// All ranks have exited by themselves, so what they wrote is complete.
  void on_clean_exit(OpenSaves::Exit exit) { saves_.complete(count_, world_size_, exit); }
  void end() { job_.stepping.erase(replica_); }
  OpenSaves& saves() { return saves_; }

  bool awaits_verdict() const { return !base_; }
  /// Whether any steps are held back for the verdict. The next four methods require such steps.
  bool can_judge() const { return !held_.empty(); }
  bool is_verdict_due() const;
  bool is_verdict_due_before(const Write& write) const {
    return check_.is_due_before(write, awaits_output_folder());
  }
  Landing landing() const;
  Repetition::Start start() const;
  void accept(const Landing& landing);
  /// Whether this attempt alone has made more steps than the run had.
  bool has_overtaken() const {
    return history_.steps.empty() || count_ > history_.steps.back().step;
  }
  /// Whether other ranks have yet to report the step that this write follows.
  bool is_ahead(const Write& write) { return offsets_[write.save.rank] + write.save.step > count_; }

  /// Whether another group has the job's state.
  bool has_peers() const { return job_.stepping.size() > job_.stepping.count(replica_); }
  /// The steps that all ranks have made in this attempt, and the job's step after them.
  std::int64_t count() const { return count_; }
  std::int64_t step() const { return base_ ? *base_ + count_ : 0; }
  /// The job's step before this attempt's first one, or `step()` until that is known.
  std::int64_t first_step() const { return first_ ? first_->step - 1 : step(); }
  /// The job's step for the fields "rank" and "step", once the verdict is in.
  std::int64_t step_of(JsonFields& message) const;
  /// The class name of the script's optimizer; empty for a hand-written optimizer.
  const std::string& optimizer() const { return optimizer_; }
  bool is_comparing() const { return awaits_verdict() || !repeated_.empty(); }
  /// What has differed in the repeated steps.
  const std::set<std::string>& differences() const { return differences_; }
  /// Whether an unsound resume ends the run. After a completed run, nothing has failed, and the
  /// script's own way to go on from its checkpoint is what it would do under torchrun.
  bool must_be_sound() const { return must_be_sound_; }
  /// Why the steps after an accepted resume must end the run, or empty. No later step is recorded.
  const std::string& fault() const { return fault_; }

 private:
  struct Step {
    std::int64_t count = 0;
    Fingerprint print{};
    double rate = 0, scale = 1, seconds = 0;
    Instant ended{};
    std::optional<std::int64_t> torchft_step{};
    job::RestartPhases restart{};  ///< in case this step turns out to be a restart's first

    Instant began() const;
  };

  /// Whether only the script's first save can tell if a repeated command is another experiment.
  bool awaits_output_folder() const;
  Landing landing_of_group(std::int64_t torchft_step) const;
  void on_step(int rank, std::int64_t count, JsonFields& message);
  void on_sample(std::int64_t count, Sample sample);
  void commit(Step step);
  void report(const Step& step, Instant began);
  void announce(const Landing& landing, const Step& first);
  void compare(const Fingerprint& again);
  void follow_schedule(const Step& step);
  void check_data(const Fingerprint& print);
  void on_difference(const std::string& text, bool is_unsound);

  const controller::RunContext& run_;
  JobProgress& job_;
  History& history_ = job_.history;
  const int replica_;
  const bool must_be_sound_ = job_.settings.resume_check == Settings::ResumeCheckMode::stop &&
                              history_.notes.is_completed != true;
  int world_size_ = 0;
  std::string optimizer_;
  std::map<int, std::int64_t> offsets_;  ///< the count at which each rank's process joined
  std::map<std::int64_t, std::map<int, Fingerprint>> reported_;
  std::int64_t count_ = 0;
  std::optional<std::int64_t> base_;  ///< the job's step minus `count_`; unset before the verdict
  ResumeCheck check_;
  std::vector<Step> held_;
  std::multimap<std::int64_t, Sample> held_samples_;
  std::map<std::string, std::string> held_inputs_;
  std::optional<Fingerprint> first_;  ///< the first step that this attempt has committed
  double last_step_seconds_ = 0;
  int steps_without_change_ = 0;
  OpenSaves saves_{job_};
  std::deque<Fingerprint> repeated_;
  std::set<std::string> differences_;
  std::string fault_;
  // What the ranks have found at their first call of the model (restart/continuation.py):
  bool is_redrawn_ = false;  ///< some numbers that were drawn before that call may have differed
  std::string lost_module_;  ///< names a module or variable that is not as at the checkpoint
  bool has_lost_schedule_ = false;  ///< a scheduler has counted less than at the checkpoint
  std::string other_data_;          ///< the first difference that other draws may still explain
};

}  // namespace teson::torchrun

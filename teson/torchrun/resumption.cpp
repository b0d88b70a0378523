#include "teson/torchrun/resumption.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {

void Resumption::begin_attempt(std::string label) {
  const bool may_have_saved =
      history_.newest_complete_save() == nullptr && choice_.paths.empty() && progress_->count() > 0;
  if (may_have_saved || !job_.saved.empty()) fallback_.on_new_checkpoint();
  // Otherwise the job goes back only once the script has loaded that checkpoint. The user may have
  // changed the files since the last session, and an error after a script's only save may recur
  // without all the training.
  if (history_.notes.unfinished_step > 0 && progress_->step() > 0 &&
      (has_checkpoint() || !job_.own_error))
    fallback_.undo_last_save();
  fallback_.begin_attempt();
  progress_.emplace(run_, job_, replica_, fallback_.has_given_way());
  label_ = std::move(label);
  began_ns_ = wall_ns();
  choice_ = {};
}

nlohmann::ordered_json Resumption::on_surveyed(JsonFields& message) {
  on_chose(message);
  if (auto& repetition = job_.repetition) {
    repetition->changes = message.texts("changes");
    repetition->has_lost_checkpoints = message.flag("has_lost_checkpoints");
    if (repetition->has_lost_checkpoints) snapshots_.drop();
    // Each batch job of a chain also completes. Only the script can tell whether work is left, so
    // the script gets the checkpoint first. Records of release 0.4 lack `first_completed_step`.
    const bool may_be_chain = history_.steps.back().step > history_.notes.first_completed_step;
    if (!choice_.words.empty() && repetition->is_outdated() && !may_be_chain) {
      begin_new_run(repetition->describe_changes());
      choice_ = {};
    }
  }
  // Without steps to continue, a script that goes on with its work must not repeat its numbers.
  Notes& notes = job_.history.notes;
  if (history_.steps.empty() || notes.seed == 0 ||
      (job_.repetition && job_.repetition->was_completed)) {
    notes.seed = began_ns_;
    job_.record_notes(/*is_durable=*/false);
  }
  progress_->set_world_size(nodes_.processes());
  if (progress_->awaits_verdict()) fallback_.on_unchecked_attempt(label_);
  const auto past = fallback_.past();
  if (history_.steps.empty() && std::exchange(notes.is_completed, false) == true) {
    job_.record_notes(/*is_durable=*/true);
    if (!choice_.words.empty()) announce_same_run(", since --resume is given and no step was seen");
  }
  return {{"label", label_},
          {"snapshot", snapshots_.begin_attempt(nodes_.processes())},
          {"past", past},
          {"resume_words", choice_.words},
          {"resume_paths", choice_.paths}};
}

void Resumption::on_chose(JsonFields& message) {
  choice_ = {message.texts("paths"), message.flag("has_earlier"), message.texts("words")};
}

void Resumption::on_compared(JsonFields& message) {
  if (!job_.repetition) return;
  job_.repetition->changes = message.texts("changes");
  if (message.flag("is_other_work")) begin_new_run(job_.repetition->describe_changes());
}

bool Resumption::is_check_due() const {
  if (!progress_->can_judge()) return false;
  if (snapshots_.is_loaded() || progress_->is_verdict_due()) return true;
  // A script that was handed a checkpoint may warm up before loading the checkpoint.
  return job_.repetition && choice_.paths.empty() &&
         std::cmp_less_equal(progress_->count(), History::steps_compared) &&
         !job_.repetition->reason_for_new_run(history_, progress_->start(), nullptr).empty();
}

bool Resumption::has_nothing_to_load() const {
  // A repeated command may still turn out to be a new run.
  const bool may_be_new_run =
      job_.repetition && (job_.repetition->was_completed ||
                          std::cmp_less(progress_->count(), History::steps_compared));
  return progress_->can_judge() && !may_be_new_run && history_.newest_complete_save() == nullptr &&
         history_.notes.snapshot.path.empty();
}

Sequel Resumption::check(const Save* save, bool is_strict) {
  Landing landing = progress_->landing();
  if (job_.repetition && !snapshots_.is_loaded()) {
    auto reason = job_.repetition->reason_for_new_run(history_, progress_->start(), save);
    // Not every input can be compared, so the earlier result cannot stand in for this one.
    if (reason.empty() && job_.repetition->was_completed && landing.step == 0)
      reason = "the earlier run has completed, and the script starts over";
    if (!reason.empty()) {
      begin_new_run(reason);
      return {};
    }
  }
  if (!snapshots_.accepts(landing)) return {.restart = "a snapshot has failed"};
  if (snapshots_.is_loaded()) landing.text += "; from a snapshot";
  // The other groups have left torchft's quorum, for example to export the result, and so could not
  // heal this group.
  if (progress_->has_peers() && landing.step + 1 < history_.steps.back().step)
    return {.restart = "torchft did not heal it, so it is behind a group that still runs"};
  // The lost controller has seen this very command complete.
  if (run_.hosts.is_takeover && history_.notes.is_completed == true && landing.step == 0)
    return {.run_end = {{.kind = job::EndKind::completed, .step = history_.steps.back().step}}};
  const bool is_wrong = landing.is_wrong() || (landing.is_unsound && progress_->must_be_sound());
  if ((landing.is_wrong() || landing.is_unknown) && !job_.settings.uses_torchft &&
      fallback_.on_wrong_state(choice_, landing.is_wrong() ? refusal_of(landing) : ""))
    return {.restart = "it goes back to an earlier state"};
  if (is_wrong && job_.settings.resume_check == Settings::ResumeCheckMode::stop)
    return {.run_end = {{.reason = refusal_of(landing)}}};
  if (Sequel sequel = repeat_code_after_save(landing.step); sequel.is_set()) return sequel;
  accept(landing);
  if (is_strict && (landing.kind != Landing::Kind::checked || landing.is_rounded))
    return {.run_end = {{.reason = "check failed: " + landing.text}}};
  return {};
}

Sequel Resumption::repeat_code_after_save(std::int64_t resumed_step) {
  const std::int64_t step = history_.notes.unfinished_step;
  if (step == 0 || resumed_step != step || history_.steps.empty() || !progress_->must_be_sound())
    return {};
  // Only the user can tell whether that code is worth the whole training.
  const bool would_repeat_all = progress_->count() == 0 && !has_checkpoint();
  if (!would_repeat_all && fallback_.undo_last_save())
    return {.restart = "it goes back to an earlier state"};
  return {.run_end = {{.reason = fmt::format(
                           "the restart would skip the code after the save of step {}, such as a "
                           "validation, and the checkpoint before it could not be brought back. To "
                           "go on without that code, give --resume-check=warn",
                           step)}}};
}

Sequel Resumption::check_steps() {
  if (!snapshots_.accepts_steps(*progress_)) return {.restart = "a snapshot has failed"};
  if (progress_->fault().empty()) return {};
  return {.run_end = {{.reason = progress_->fault() +
                                 ". The job was stopped before its next save. To train on all the "
                                 "same, give --resume-check=warn"}}};
}

void Resumption::accept(const Landing& landing) {
  const bool is_right = landing.kind < Landing::Kind::doubtful;
  if (job_.repetition) announce_same_run("");
  job_.repetition.reset();
  job_.history.notes.is_completed = false;
  job_.history.notes.training_failure.clear();
  job_.history.notes.has_resumed |= is_right;
  fallback_.on_accepted(/*keeps_files=*/!is_right);  // records the notes
  progress_->accept(landing);
  nodes_.tell_all(Order::verdict, {{"verdict", is_right ? "right" : "doubtful"},
                                   {"resumed_step", landing.step},
                                   {"base", progress_->step() - progress_->count()}});
  if (!is_right)
    run_.journal.warning(job::Topic::not_checked,
                         fmt::format("this restart may have lost work, so any earlier files that "
                                     "it replaces are kept in '{}'",
                                     (run_.paths.dir / "kept" / label_).string()));
}

Sequel Resumption::on_end_without_steps(bool has_failed) {
  if (job_.repetition && job_.repetition->is_outdated() && !choice_.words.empty()) {
    begin_new_run(job_.repetition->describe_changes());
    return {.restart = "the new run starts without --resume"};
  }
  // This run has saved nothing that we saw, so the finished checkpoint may be another run's.
  const bool was_only_a_try =
      !history_.steps.empty() && !history_.may_have_saved() && history_.notes.is_completed != true;
  if (was_only_a_try && !choice_.words.empty() && fallback_.on_wrong_state(choice_))
    return {.restart =
                "--resume gave the script a finished checkpoint, which may be another run's"};
  if (has_failed) return {};
  if (Sequel sequel = repeat_code_after_save(history_.notes.unfinished_step); sequel.is_set())
    return sequel;
  fallback_.on_accepted(/*keeps_files=*/false);
  if (history_.steps.empty()) return {};
  // Tesón has handed the final checkpoint to a framework, which would otherwise have trained.
  if (job_.repetition && job_.repetition->was_completed && !choice_.paths.empty() &&
      choice_.words.empty())
    return {.run_end = {{.reason = "nothing was trained, since the earlier run of this command has "
                                   "completed. To train again, give --start-anew. To accept that "
                                   "run's result, give --same-run"}}};
  if (job_.repetition) announce_same_run("");
  run_.journal.show("the script has ended without a further step, so its state is not checked");
  return {};
}

void Resumption::on_success(bool has_work_left) {
  // A script may also end without a step because it was only asked to evaluate.
  if (progress_->count() == 0 && !history_.steps.empty() && choice_.paths.empty()) return;
  Notes& notes = job_.history.notes;
  notes.is_completed = !has_work_left;
  if (!has_work_left && notes.first_completed_step == 0 && !history_.steps.empty())
    notes.first_completed_step = history_.steps.back().step;
  job_.record_notes(/*is_durable=*/true);
}

Resumption::Excuse Resumption::on_failure(const RankFailure& failure, bool may_restart) {
  if (!progress_->awaits_verdict()) {
    job_.history.notes.training_failure = failure.cause;
    job_.record_notes(/*is_durable=*/false);
    return Excuse::none;
  }
  const bool was_writing = !history_.saves.empty() && !history_.saves.back().is_written;
  const bool has_failed_to_load =
      !job_.settings.uses_torchft &&
      may_be_from_loading(failure, history_.notes.training_failure, was_writing) &&
      (progress_->count() == 0 || progress_->landing().step == 0);
  if (snapshots_.on_failed_start(has_failed_to_load)) return Excuse::our_choice;
  if (!has_failed_to_load) return Excuse::none;
  // The script got --resume all the same, since it may have moved its checkpoints to a bucket.
  if (job_.repetition && job_.repetition->was_completed && job_.repetition->has_lost_checkpoints &&
      !choice_.words.empty()) {
    begin_new_run("the earlier run's checkpoints are gone");
    return Excuse::our_choice;
  }
  return may_restart && fallback_.on_failed_start(choice_) ? Excuse::checkpoint : Excuse::none;
}

void Resumption::begin_new_run(const std::string& reason) {
  snapshots_.drop();
  fallback_.on_new_run();
  job_.begin_new_run(run_, label_, began_ns_);
  run_.journal.warning(job::Topic::as_under_torchrun,
                       fmt::format("this is a new run, since {}. As under torchrun, it may "
                                   "overwrite the earlier run's files. "
                                   "To continue that run instead, stop now and give --same-run",
                                   reason));
  progress_->accept({});
  nodes_.tell_all(Order::verdict, {{"verdict", "new_run"}});
}

void Resumption::announce_same_run(const std::string& more) {
  const bool has_changes = job_.repetition && !job_.repetition->changes.empty();
  run_.journal.show(
      fmt::format("this command continues its earlier run{}{}. For a new run, give --start-anew",
                  has_changes ? ", although " + job_.repetition->describe_changes() : "", more));
}

}  // namespace teson::torchrun

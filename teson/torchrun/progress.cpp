#include "teson/torchrun/progress.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

// If some ranks have no optimizer, no step is ever complete. A save then counts as over once a rank
// with an optimizer is more than this many steps past the save.
constexpr std::int64_t steps_ahead_max = 4;
constexpr std::size_t incomplete_steps_max = 4096;
constexpr Duration verdict_wait_max = std::chrono::minutes(2);
// A gradient scaler finds its scale within 16 skipped steps.
constexpr int skipped_steps_max = 20;

}  // namespace

Instant Progress::Step::began() const {
  return ended - from_seconds(seconds);
}

Progress::Progress(const controller::RunContext& run, JobProgress& job, int replica,
                   bool expects_older)
    : run_(run), job_(job), replica_(replica), check_(history_, expects_older) {
  end();
  if (!has_peers()) job_.saved.clear();
  if (history_.steps.empty() && !job_.settings.uses_torchft) base_ = 0;
}

void Progress::on_report(int rank, RankReport kind, JsonFields& message) {
  const auto count = offsets_[rank] + message.optional_whole<std::int64_t>("step").value_or(0);
  if (kind == RankReport::joined) {
    world_size_ = message.whole<int>("world_size");
    offsets_[rank] = count_;
    for (auto& [later, ranks] : reported_)
      ranks.erase(rank);
  } else if (kind == RankReport::step) {
    on_step(rank, count, message);
  } else if (kind == RankReport::sample && message.flag("is_of_snapshot")) {
    // Samples of snapshots are too many to store on disk. A later session uses the fingerprints.
    if (Sample sample = Sample::read(message); message.check())
      history_.add(step_of(message), std::move(sample));
  } else if (kind == RankReport::sample) {
    if (Sample sample = Sample::read(message); message.check()) on_sample(count, std::move(sample));
  } else if (kind == RankReport::continued) {
    is_redrawn_ |= message.flag("is_redrawn");
    has_lost_schedule_ |= message.flag("has_lost_schedule");
    lost_module_ = std::max(lost_module_, message.text("lost_module"));
  } else if (kind == RankReport::written) {
    saves_.on_written(count, message.flag("ends"), message.optional_text("name"));
  } else if (kind == RankReport::moved) {
    saves_.on_moved(message.text("source"), message.text("target"));
  } else if (kind == RankReport::saved) {
    saves_.on_saved(count);
  }
  saves_.complete(count_ > 0 ? count_ : count - steps_ahead_max, world_size_);
}

std::int64_t Progress::step_of(JsonFields& message) const {
  return base_.value_or(0) + offsets_.at(message.whole<int>("rank")) +
         message.whole<std::int64_t>("step");
}

void Progress::on_write(Write write) {
  if (!base_) return;
  const std::int64_t count = offsets_[write.save.rank] + write.save.step;
  write.save.step = *base_ + count;
  saves_.on_write(count, write);
}

void Progress::on_input(const std::string& name, const std::string& digest) {
  if (!first_) {
    held_inputs_[name] = digest;
  } else if (std::exchange(history_.inputs[name], digest) != digest) {
    job_.record({{"input", name}, {"digest", digest}}, /*is_durable=*/false);
  }
}

void Progress::on_sample(std::int64_t count, Sample sample) {
  if (base_) {
    const std::int64_t step = *base_ + count;
    // Only the run's own states go on record, and never a loaded one.
    if (step < 0 || (step > 0 && count <= check_.steps_before())) return;
    job_.record(as_json(sample, step), /*is_durable=*/false);
    return history_.add(step, std::move(sample));
  }
  held_samples_.emplace(count, sample);
  check_.on_sample(count, std::move(sample));
}

void Progress::on_step(int rank, std::int64_t count, JsonFields& message) {
  if (reported_.size() == incomplete_steps_max && !reported_.contains(count)) return;
  reported_[count][rank] = Fingerprint::read(message);
  if (std::ssize(reported_[count]) < world_size_) return;
  const auto ranks = std::move(reported_.extract(count).mapped());
  count_ = count;
  optimizer_ = message.optional_text("by");
  const Step step{.count = count,
                  .print = sum_of(ranks),
                  .rate = message.real("rate"),
                  .scale = message.optional_real("scale").value_or(1),
                  .seconds = message.real("seconds"),
                  .ended = now(),
                  .torchft_step = message.optional_whole<std::int64_t>("torchft_step")};
  if (base_) return commit(step);
  held_.push_back(step);
  if (job_.last_step)
    held_.back().restart = job_.restart_timer(replica_).phases(
        step.began(), step.ended, from_seconds(job_.usual_step_seconds));
  if (!step.torchft_step) check_.on_step(count, ranks);
}

bool Progress::awaits_output_folder() const {
  return job_.repetition && history_.newest_complete_save() != nullptr &&
         (check_.starts_over() || !job_.repetition->changes.empty());
}

bool Progress::is_verdict_due() const {
  if (held_.front().torchft_step || check_.is_settled()) return true;
  return now() > held_.front().ended + verdict_wait_max && !check_.repeats_stage() &&
         !awaits_output_folder();
}

Landing Progress::landing() const {
  const auto torchft_step = held_.front().torchft_step;
  return torchft_step ? landing_of_group(*torchft_step - 1) : check_.landing();
}

Landing Progress::landing_of_group(std::int64_t torchft_step) const {
  if (history_.steps.empty()) return {Landing::Kind::unchecked, torchft_step, "the run begins"};
  const std::int64_t counted = job_.torchft_base + torchft_step;
  // GroupAudit compares a healed group with its peers.
  if (has_peers()) return {Landing::Kind::unchecked, counted, "healed by another group"};
  Samples loaded;
  for (const auto& [count, sample] : held_samples_)
    if (!sample.is_saved) loaded.push_back(sample);
  return locate_torchft(history_, torchft_step > 0 ? counted : 0, loaded);
}

Repetition::Start Progress::start() const {
  const auto& steps = history_.steps;
  const Fingerprint& first = held_.front().print;
  bool repeats = first.before == steps.front().before;
  for (std::size_t index = 0; repeats && index < std::min(held_.size(), steps.size()); ++index) {
    if (std::cmp_not_equal(steps[index].step, index + 1)) break;  // the run was restarted here
    repeats = history_.compare(steps[index], held_[index].print).empty();
  }
  return {.landing = landing(),
          .repeats_first_steps = repeats,
          .has_optimizer_state = first.before.optimizer != 0};
}

void Progress::accept(const Landing& landing) {
  if (!held_.empty() && held_.front().torchft_step)
    job_.torchft_base = landing.step + 1 - *held_.front().torchft_step;
  std::erase_if(held_, [this](const Step& step) { return step.count <= check_.steps_before(); });
  base_ = landing.step - check_.steps_before();
  repeated_ = landing.repeated;
  const bool is_new_run = history_.steps.empty();
  // A group that joins its peers holds them up until its verdict, so the peers are not ahead.
  if (!is_new_run && (!has_peers() || landing.step + 1 < history_.steps.back().step))
    announce(landing, held_.front());
  for (const Step& step : std::exchange(held_, {}))
    commit(step);
  for (auto& [count, sample] : std::exchange(held_samples_, {}))
    if (sample.is_saved || is_new_run) on_sample(count, std::move(sample));
}

void Progress::commit(Step step) {
  if (!fault_.empty()) return;
  Fingerprint& print = step.print;
  const auto& steps = history_.steps;
  // Trial steps, as of a warm-up or a search for the learning rate, end where they began.
  const bool undoes = first_ && job_.saved.empty() && print.before == first_->before &&
                      print.before != steps.back().after;
  if (undoes) base_ = first_->step - step.count;
  // torchft may heal a group at any step.
  if (step.torchft_step) base_ = job_.torchft_base + *step.torchft_step - step.count;
  print.step = *base_ + step.count;
  const bool restarts_job = undoes || (!first_ && (!has_peers() || print.step < steps.back().step));
  if (restarts_job) {
    job_.reports.loaded(print.step - 1);
    job_.saved.clear();
    job_.members.clear();
    ++job_.incarnation;
  }
  if (!first_) {
    first_ = print;
    for (const auto& [name, digest] : std::exchange(held_inputs_, {}))
      on_input(name, digest);
    job_.stepping.insert(replica_);
    if (!steps.empty() && print.layout != steps.back().layout && repeated_.empty())
      run_.journal.warning(job::Topic::as_under_torchrun,
                           fmt::format("the parameters or the world size, now {}, have changed, "
                                       "and perhaps the global batch",
                                       world_size_));
  }
  if (!lost_module_.empty() && differences_.insert("modules").second)
    on_difference(fmt::format("{} is not as it was at step {}. Save and load "
                              "every module and moving average, with buffers and frozen weights",
                              lost_module_, print.step - 1),
                  /*is_unsound=*/true);
  check_data(print);
  if (!repeated_.empty()) compare(print);
  if (has_lost_schedule_) follow_schedule(step);
  if (!fault_.empty()) return;
  if (print.step > history_.notes.unfinished_step) job_.set_unfinished_step(0);
  if (restarts_job || print.step > steps.back().step)
    job_.record(as_json(history_.steps.emplace_back(print)), /*is_durable=*/false);
  report(step, restarts_job ? step.began() : step.ended);
}

void Progress::report(const Step& step, Instant began) {
  const Fingerprint& print = step.print;
  const std::set<int>& members = job_.stepping;
  if (!members.empty() && std::exchange(job_.members, members) != members)
    run_.journal.epoch_started(++job_.epoch, {members.begin(), members.end()}, print.step - 1,
                               began);
  job_.last_step = step.ended;
  job_.restart_timers.clear();
  job_.usual_step_seconds = std::min(step.seconds, std::exchange(last_step_seconds_, step.seconds));
  job_.has_diverged = print.has_diverged;
  // A fused optimizer is called even if the scaler skips its update.
  const bool has_scaler = step.scale != 1 || steps_without_change_ > 0;  // the scale may pass 1
  const bool is_skipped =
      has_scaler && print.after.weights != 0 && print.before.weights == print.after.weights;
  steps_without_change_ = is_skipped ? steps_without_change_ + 1 : 0;
  if (steps_without_change_ == skipped_steps_max)
    run_.journal.warning(job::Topic::as_under_torchrun,
                         fmt::format("step {}: the gradient scaler has skipped {} steps in a row",
                                     print.step, skipped_steps_max));
  // The norm is not known, and a step that lacks the loss too counts as diverged.
  const double loss = print.has_diverged ? std::nan("") : print.loss / step.scale;
  const double norm = std::isfinite(loss) || print.has_diverged ? std::nan("") : 0;
  job_.reports.committed({.replica = replica_,
                          .committed = step.ended,
                          .incarnation = job_.incarnation,
                          .step = {.step = print.step,
                                   .loss = loss,
                                   .learning_rate = step.rate,
                                   .gradient_norm = norm,
                                   .seconds = step.seconds,
                                   .replicas = static_cast<int>(job_.members.size()),
                                   .epoch = job_.epoch},
                          .ledger = {.step = print.step, .epoch = job_.epoch}});
}

void Progress::announce(const Landing& landing, const Step& first) {
  const auto lost = std::max<std::int64_t>(0, history_.steps.back().step - landing.step);
  std::string cost = fmt::format("{} step{}", lost, lost == 1 ? "" : "s");
  Duration time{};
  for (const auto& phase : first.restart)
    time += phase.second;
  if (!first.restart.empty()) cost += fmt::format(" and {:.1f} s", to_seconds(time));
  run_.journal.resumed(landing.step, fmt::format("{}; the restart cost {}", landing.text, cost),
                       first.restart);
  if (landing.is_rounded)
    run_.journal.warning(job::Topic::as_under_torchrun,
                         "saving or loading rounds the state, so each restart changes the result");
  if (landing.kind < Landing::Kind::doubtful && repeated_.empty() && !job_.settings.uses_torchft)
    run_.journal.warning(
        job::Topic::not_checked,
        "data, learning rate and random numbers are not checked, since there is no repeated step "
        "to compare");
}

void Progress::compare(const Fingerprint& again) {
  // A start may add a pass with a mock batch.
  const int passes = repeated_.front().passes;
  if (again.step == first_->step && passes > 0 && again.passes != passes)
    return repeated_.pop_front();
  auto found = history_.compare(repeated_.front(), again);
  repeated_.pop_front();
  // A batch that was fetched ahead has other random draws, but the later ones match again.
  if (is_redrawn_ && (found.erase("loss") > 0 || found.contains("data")))
    found["random numbers"] = {History::other_random_numbers};
  const bool is_last =
      repeated_.empty() || std::ranges::count(history_.saves, again.step, &Save::step) > 0;
  if (const auto data = found.extract("data"); !data) {
    other_data_.clear();
  } else if (other_data_.empty()) {
    const std::string text = fmt::format("step {} has {}", again.step, data.mapped().text);
    if (data.mapped().is_unsound || again.step == first_->step) {
      other_data_ = text;
    } else if (differences_.insert("data").second) {
      on_difference(text, /*is_unsound=*/false);
    }
  }
  if (!other_data_.empty() && (is_last || !is_redrawn_) && differences_.insert("data").second)
    on_difference(other_data_, /*is_unsound=*/true);
  for (const auto& [subject, difference] : found) {
    if (differences_.insert(subject).second || (difference.is_unsound && must_be_sound_))
      on_difference(fmt::format("step {} has {}", again.step, difference.text),
                    difference.is_unsound);
  }
  if (!repeated_.empty() || !fault_.empty()) return;
  if (again.inputs == 0) {
    run_.journal.warning(
        job::Topic::not_checked,
        "data and random numbers are not checked, since no call of the model was seen");
  } else if (differences_.empty()) {
    const bool is_partial = std::cmp_less(again.step - first_->step + 1, History::steps_compared);
    run_.journal.show(fmt::format(
        "data, learning rate and random numbers match up to step {}{}", again.step,
        is_partial ? "; no repeated step follows, so a later change would go unseen" : ""));
  }
}

// A scheduler that has begun anew does no harm until it changes the rates, which many do only once
// an epoch. If a repeated step shows the same change, the script makes up for the lost count.
void Progress::follow_schedule(const Step& step) {
  if (step.print.rates == first_->rates) return;
  has_lost_schedule_ = false;
  const Fingerprint* const original = history_.find_step(step.print.step);
  if ((original == nullptr || original->rates != step.print.rates) &&
      differences_.insert("learning rate").second)
    on_difference(fmt::format("in step {}, a scheduler that has lost its count sets the learning "
                              "rate to {:.4g}. Restore the scheduler's state",
                              step.print.step, step.rate),
                  /*is_unsound=*/true);
}

// A script that fails on a batch would get past its error by reading other batches. And without a
// repeated step, the data of an earlier step is the only sign of a lost position.
void Progress::check_data(const Fingerprint& print) {
  auto& error = job_.own_error;
  if (error && print.step > error->step + 1) error.reset();
  const bool is_first = print.step == first_->step;
  const bool goes_on = is_first && !history_.steps.empty() && !job_.settings.uses_torchft &&
                       print.before == history_.steps.back().after &&
                       history_.find_step(print.step) == nullptr;
  if (!must_be_sound_ || !(error || goes_on) || !history_.has_other_data(print, is_first)) return;
  differences_.insert("data");
  if (!error) {
    return on_difference(
        fmt::format("step {} has {}", print.step, history_.describe_other_data(print)),
        /*is_unsound=*/true);
  }
  fault_ = fmt::format(
      "{}; the restart has other data in step {}, so it would hide that error instead of curing it",
      error->text, print.step);
}

void Progress::on_difference(const std::string& text, bool is_unsound) {
  if (!is_unsound || !must_be_sound_) {
    run_.journal.warning(job::Topic::resume_differs, "the resume differs: " + text);
  } else if (fault_.empty()) {
    fault_ = "wrong resume: " + text;
  }
}

}  // namespace teson::torchrun

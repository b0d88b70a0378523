#include "teson/torchrun/fallback.h"

#include <set>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

// One failed start may be the network's fault.
constexpr int failed_starts_max = 2;
constexpr std::size_t rejected_checkpoints_max = 2;
constexpr std::size_t saves_offered_max = 64;

}  // namespace

Fallback::Fallback(JobProgress& job, bool inherits) : job_(job) {
  if (!inherits) return;
  if (!notes_.unchecked.empty()) restore_ = {notes_.unchecked};
  put_back();
}

nlohmann::ordered_json Fallback::past(bool lists_files) const {
  const History& history = job_.history;
  auto saves = nlohmann::ordered_json::array();
  // Each stage gets its newest complete save, however many have followed.
  std::set<int> stages;
  for (std::size_t index = history.saves.size(); index-- > 0;) {
    const Save& save = history.saves[index];
    const bool is_newest = save.is_complete && stages.insert(save.stage).second;
    if (is_newest || saves.size() < saves_offered_max) saves.push_back(as_json(save, index));
  }
  // What we have not seen may still have happened. A group of torchft needs no checkpoint.
  const bool has_trained = !history.steps.empty() || notes_.has_unseen_steps;
  const char* const without_check =
      has_trained && notes_.is_completed != true ? "doubtful" : "right";
  // Until a new run has written something, --resume would load the earlier run's checkpoint.
  const bool has_only_earlier = !notes_.earlier_run.empty() && !history.may_have_saved();
  std::map<std::string, std::string> inputs;
  for (const auto& [name, digest] : history.inputs)
    if (job_.repetition && (lists_files || !name.starts_with('/'))) inputs[name] = digest;
  const Repetition repetition = job_.repetition.value_or(Repetition());
  return {{"saves", saves},
          {"rejected", rejected_},
          {"may_have_saved",
           !stages.empty() || (has_trained && !has_only_earlier && !job_.settings.uses_torchft)},
          {"is_repeated", job_.repetition.has_value()},
          {"was_completed", repetition.was_completed},
          {"has_resumed", notes_.has_resumed},
          {"changes", repetition.changes},
          {"inputs", inputs},
          {"earlier_run", notes_.earlier_run},
          {"unfinished", notes_.unfinished},
          {"run_began_ns", notes_.began_ns},
          {"seed", notes_.seed},
          {"verdict", restore_.empty() ? without_check : "pending"}};
}

void Fallback::begin_attempt() {
  for (; saves_to_undo_ > 0; --saves_to_undo_) {
    restore_.push_back(notes_.unfinished.back());
    notes_.undone.insert(notes_.undone.begin(), notes_.unfinished.back());
    notes_.unfinished.pop_back();
  }
}

bool Fallback::undo_last_save() {
  return notes_.undone.empty() && (saves_to_undo_ > 0 || undo_unfinished_saves(1));
}

void Fallback::on_unchecked_attempt(const std::string& label) {
  restore_ = {label};
  notes_.unchecked = label;
  job_.record_notes(/*is_durable=*/true);
}

void Fallback::on_accepted(bool keeps_files) {
  if (!keeps_files) {
    obsolete_ = notes_.unfinished;
    obsolete_.insert(obsolete_.end(), restore_.begin(), restore_.end());
    // The script will write that checkpoint again.
    if (notes_.unfinished_step > 0 && !notes_.undone.empty())
      obsolete_.push_back(notes_.undone.back() + "-undone");
  }
  job_.set_unfinished_step(0);
  notes_.unfinished.clear();
  notes_.undone.clear();
  failed_starts_ = 0;
  on_restored();
}

void Fallback::on_new_run() {
  obsolete_.insert(obsolete_.end(), notes_.unfinished.begin(), notes_.unfinished.end());
  if (!notes_.earlier_run.empty()) obsolete_.push_back(notes_.earlier_run);
  rejected_.clear();
  on_accepted(/*keeps_files=*/true);
}

void Fallback::on_restored() {
  if (std::exchange(restore_, {}).empty()) return;
  notes_.unchecked.clear();
  if (std::exchange(puts_back_, false)) {
    // Each restore keeps the files that are in its way under the label with this ending.
    for (const std::string& label : std::exchange(notes_.undone, {}))
      notes_.unfinished.push_back(label + "-undone-undone");
  }
  job_.record_notes(/*is_durable=*/true);
}

std::vector<std::string> Fallback::take_obsolete() {
  return std::exchange(obsolete_, {});
}

bool Fallback::on_failed_start(const Choice& choice) {
  const History& history = job_.history;
  const bool was_only_a_try = !choice.paths.empty() && !history.may_have_saved();
  if (!was_only_a_try && ++failed_starts_ < failed_starts_max) return false;
  bool gives_way = choice.has_earlier ? reject(choice) : on_wrong_state(choice);
  // Exported weights, as of an earlier stage, need not be what --resume loads.
  if (!gives_way && !choice.words.empty() &&
      history.newest_complete_save(Save::Content::state) == nullptr)
    gives_way = reject(choice);
  if (gives_way) failed_starts_ = 0;
  return gives_way;
}

bool Fallback::on_wrong_state(const Choice& choice, const std::string& refusal) {
  const bool has_undone = undo_unfinished_saves(notes_.unfinished.size());
  if (has_undone) refusal_ = refusal;
  const bool has_rejected = job_.history.newest_complete_save() == nullptr && reject(choice);
  return has_undone || has_rejected;
}

bool Fallback::undo_unfinished_saves(std::size_t count) {
  if (notes_.unfinished.empty()) return false;
  saves_to_undo_ = count;
  const auto& saves = job_.history.saves;
  const bool is_named = !saves.empty() && !saves.back().is_complete;
  job_.journal.warning(
      job::Topic::cost,
      fmt::format("a failure may have interrupted the last save{}, or the code after it, so the "
                  "next attempt gets the files from before it. "
                  "Its own files move to kept/{}-undone in the run folder",
                  is_named ? fmt::format(", of '{}'", saves.back().name) : "",
                  notes_.unfinished.back()));
  return true;
}

bool Fallback::reject(const Choice& choice) {
  if (rejected_.size() >= rejected_checkpoints_max * choice.paths.size()) return false;
  rejected_.insert(rejected_.end(), choice.paths.begin(), choice.paths.end());
  job_.journal.warning(
      job::Topic::cost,
      fmt::format("the script does not resume with '{}', so the next attempt {}", choice.paths[0],
                  choice.has_earlier ? "gets the checkpoint before it"
                                     : "starts without it; no complete checkpoint was seen"));
  return true;
}

void Fallback::put_back() {
  if (notes_.undone.empty()) return;
  job_.journal.warning(
      job::Topic::cost,
      "the job has stopped before the earlier files had helped, so the files of the last save are "
      "put back");
  puts_back_ = true;
  for (const std::string& label : notes_.undone)
    restore_.push_back(label + "-undone");
}

void Fallback::give_up(job::RunEnd& end) {
  if (notes_.undone.empty()) return;
  if (!refusal_.empty()) end.reason = refusal_;
  job_.journal.warning(
      job::Topic::cost,
      "the earlier files did not help either, so the files of the last save are back in place");
  for (const std::string& label : std::exchange(notes_.undone, {}))
    restore_.push_back(label + "-undone");
}

}  // namespace teson::torchrun

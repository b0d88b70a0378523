#include "teson/torchrun/save_schedule.h"

#include <string>
#include <utility>

#include <nlohmann/json.hpp>

namespace teson::torchrun {

void SaveSchedule::on_report(RankReport kind, JsonFields& message) {
  requests_.on_report(nodes_, progress().world_size(), kind, message);
}

void SaveSchedule::announce(const Save& save) {
  if (save.content == Save::Content::state && !save.paths.empty() &&
      std::exchange(announced_step_, save.step) != save.step)
    nodes_.tell_all(Order::saving, {{"step", save.step}});
}

// A script that uses teson.should_save() may also export only its weights, so for such a script the
// number is the step of its newest full checkpoint.
std::size_t SaveSchedule::saves() const {
  if (!is_for_script()) return job_.progress.saved.size();
  const Save* const newest = job_.progress.history.newest_complete_save(Save::Content::state);
  return newest != nullptr ? static_cast<std::size_t>(newest->step) : 0;
}

void SaveSchedule::request() {
  if (!can_save())
    return job_.warn_once(job::Topic::cost,
                          "this script cannot be asked to save, so its own checkpoints count");
  // Unlike a framework, a script may not wait for one asynchronous save before it begins the next.
  if (is_for_script() && resumption_.progress().saves().is_writing()) return;
  requests_.request(nodes_, saves());
}

void SaveSchedule::request_if_due(bool is_allowed) {
  Snapshots& snapshots = resumption_.snapshots();
  const bool may_ask = is_allowed && can_save() && requests_.is_idle() && !leaving_;
  if (!is_for_script()) {
    const auto due = snapshots.on_step(resumption_.progress(), may_ask ? resumption_.label() : "");
    if (!due.is_null()) requests_.request_snapshot(nodes_, dump_json(due));
    return;
  }
  const JobProgress& job = job_.progress;
  const std::string warning = requests_.check_script(progress().world_size(), saves(),
                                                     resumption_.progress().saves().is_writing());
  if (!warning.empty()) return job_.warn_once(job::Topic::cost, warning);
  const bool is_due = to_seconds(requests_.unsaved_time()) >=
                      snapshots.interval_seconds(job.save_stall_seconds, job.save_write_seconds);
  // The save might replace the last checkpoint that has a finite loss.
  if (may_ask && is_due && !job.has_diverged) request();
}

// A script's asynchronous save may have begun many steps before the request to stop or move.
bool SaveSchedule::has_saved_for_leaving() const {
  if (can_save() && is_for_script()) return std::cmp_greater_equal(saves(), leaving_->step);
  return job_.progress.saved.size() != leaving_->saves;
}

bool SaveSchedule::may_leave(bool is_stop) {
  // A group that moves is healed by its peers.
  if (progress().step() == 0 || (!is_stop && progress().has_peers())) return true;
  if (!leaving_) leaving_ = {.saves = job_.progress.saved.size(), .step = progress().step()};
  if (has_saved_for_leaving()) return true;
  request();
  return is_stop && !can_save();
}

}  // namespace teson::torchrun

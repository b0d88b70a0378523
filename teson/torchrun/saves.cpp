#include "teson/torchrun/saves.h"

#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/torchrun/job_progress.h"

namespace teson::torchrun {
namespace {

constexpr std::size_t paths_per_save_max = 32;

}  // namespace

Write Write::read(JsonFields& fields) {
  return {.save = Save::read(fields),
          .kept = fields.text("kept"),
          .replaces = fields.optional_text("replaces"),
          .begins = fields.flag("begins"),
          .appends = fields.flag("appends"),
          .waits = fields.flag("waits")};
}

bool is_within(std::string_view path, std::string_view place) {
  return path.starts_with(place) && (path.size() == place.size() || path[place.size()] == '/');
}

void OpenSaves::on_write(std::int64_t count, const Write& write) {
  History& history = job_.history;
  Open& open = open_[count];
  if (open.labels.insert(write.kept).second) {
    history.notes.unfinished.push_back(write.kept);
    job_.record_notes(/*is_durable=*/false);
  }
  open.is_in_background |= write.save.is_in_background;
  bool is_news = write.begins && ++open.writes == 1;
  if (!open.index) {
    if (write.save.paths.empty()) return;
    open.index = history.saves.size();
    history.saves.push_back(write.save);
    is_news = true;
  }
  Save& save = history.saves[*open.index];
  if (!open.holds_weights && !write.save.name.empty()) save.name = write.save.name;
  is_news |= save.content < write.save.content;
  save.content = std::max(save.content, write.save.content);
  for (const std::string& path : write.save.paths)
    is_news |= save.paths.size() < paths_per_save_max && save.paths.insert(path).second;
  if (save.content == Save::Content::state && !write.is_final && !job_.saved.contains(save.step))
    job_.set_unfinished_step(save.step);
  if (is_news) record(open, /*is_durable=*/true);
}

void OpenSaves::on_written(std::int64_t count, bool ends, const std::string& name) {
  if (!open_.contains(count)) return;
  Open& open = open_[count];
  if (ends && open.writes > 0) --open.writes;
  bool is_news = ends && open.writes == 0;
  if (!open.index) return;
  if (!name.empty() && !std::exchange(open.holds_weights, true)) {
    Save& save = job_.history.saves[*open.index];
    save.name = *save.paths.insert(name).first;
    is_news = true;
  }
  if (is_news) record(open, /*is_durable=*/false);
}

void OpenSaves::on_moved(const std::string& source, const std::string& target) {
  const auto moved = [&](const std::string& path) {
    if (!is_within(path, source)) return path;
    return target.empty() ? target : target + path.substr(source.size());
  };
  for (auto& [count, open] : open_) {
    if (!open.index) continue;
    Save& save = job_.history.saves[*open.index];
    std::set<std::string> paths;
    for (const std::string& path : save.paths)
      paths.insert(moved(path));
    paths.erase("");
    // A script may have uploaded its checkpoint, so the record stays.
    if (paths.empty() || paths == save.paths) continue;
    save.name = paths.contains(moved(save.name)) ? moved(save.name) : *paths.rbegin();
    save.paths = std::move(paths);
    record(open, /*is_durable=*/false);
  }
}

// More files may follow a write, until every rank has finished another step.
void OpenSaves::complete(std::int64_t steps, int world_size, Exit exit) {
  std::erase_if(open_, [&](const auto& entry) {
    const auto& [count, open] = entry;
    const bool is_vouched_for =
        open.ranks_saved >= world_size || (exit != Exit::none && count >= steps);
    const bool is_over = is_vouched_for || steps > count;
    if (open.writes > 0 || !is_over) return false;
    const bool is_complete = open.index && (open.holds_weights || is_vouched_for);
    if (is_complete) on_complete(count, steps, open, exit);
    if (!open.index) release(open.labels);
    return is_complete || !open.index;
  });
  // Undoing these incomplete saves would damage a later checkpoint.
  while (!open_.empty() && (open_.begin()->first < newest_complete_ || exit == Exit::at_end))
    release(open_.extract(open_.begin()).mapped().labels);
  if (exit == Exit::at_end) release(std::exchange(lingering_, {}));
}

bool OpenSaves::is_writing() const {
  return std::ranges::any_of(open_, [](const auto& entry) { return entry.second.writes > 0; });
}

void OpenSaves::release(const std::set<std::string>& labels, bool discards) {
  for (const std::string& label : labels) {
    std::erase(job_.history.notes.unfinished, label);
    job_.record_notes(/*is_durable=*/false);
    if (discards) obsolete_.push_back(label);
  }
}

void OpenSaves::on_complete(std::int64_t count, std::int64_t steps, const Open& open, Exit exit) {
  if (count < newest_complete_) return release(open.labels);
  if (std::exchange(newest_complete_, count) < count) release(std::exchange(lingering_, {}));
  if (job_.has_diverged && !std::exchange(has_kept_finite_state_, true)) {
    release(open.labels, /*discards=*/false);
    job_.journal.warning(job::Topic::as_under_torchrun,
                         fmt::format("the script has saved while its loss is not finite. Any files "
                                     "that this has replaced are "
                                     "in kept/{} of the run folder",
                                     *open.labels.begin()));
  } else if (open.is_in_background || exit == Exit::at_signal) {
    lingering_.insert(open.labels.begin(), open.labels.end());
  } else {
    release(open.labels);
  }
  Save& save = job_.history.saves[*open.index];
  const Save* const before = job_.history.newest_complete_save();
  job_.save_gap_steps = save.step - (before != nullptr ? before->step : 0);
  const double trained = static_cast<double>(steps - count) * job_.usual_step_seconds;
  job_.save_write_seconds = to_seconds(now() - open.began);
  job_.save_stall_seconds = std::max(0.0, job_.save_write_seconds - trained);
  save.is_complete = true;
  if (save.step == job_.history.notes.unfinished_step) job_.set_unfinished_step(0);
  record(open, /*is_durable=*/true);
  job_.saved.insert(save.step);
  job_.reports.saved({.step = save.step,
                      .written = true,
                      .text = save.name,
                      .stall_seconds = job_.save_stall_seconds});
}

void OpenSaves::record(const Open& open, bool is_durable) {
  Save& save = job_.history.saves[*open.index];
  save.is_written = open.writes == 0;
  job_.record(as_json(save, *open.index), is_durable);
}

}  // namespace teson::torchrun

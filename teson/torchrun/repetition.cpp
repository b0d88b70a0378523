#include "teson/torchrun/repetition.h"

#include <algorithm>
#include <cstddef>
#include <filesystem>
#include <span>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/torchrun/saves.h"

namespace teson::torchrun {
namespace {

constexpr std::size_t changes_shown_max = 5;

std::string folder_of(const std::string& path) {
  return std::filesystem::path(path).parent_path();
}

bool lies_beside_a_checkpoint(const History& history, const std::string& path) {
  return std::ranges::any_of(history.saves, [&](const Save& save) {
    return folder_of(save.name) == folder_of(path) || is_within(path, save.name);
  });
}

// A save's paths include the folders that it has made, as out/step_20 for out/step_20/model.pt.
bool lies_in_output_folder(const Save& newest, const std::string& path) {
  return std::ranges::any_of(newest.paths, [&](const std::string& own) {
    return is_within(newest.name, own) && is_within(path, folder_of(own));
  });
}

}  // namespace

std::string Repetition::describe_changes() const {
  if (changes.empty()) return "the earlier run has completed";
  const auto shown = std::span(changes).first(std::min(changes.size(), changes_shown_max));
  return fmt::format("the inputs have changed ({}{})", fmt::join(shown, ", "),
                     shown.size() < changes.size() ? ", …" : "");
}

std::string Repetition::reason_for_new_run(const History& history, const Start& start,
                                           const Save* save) const {
  const Landing& landing = start.landing;
  if (landing.kind == Landing::Kind::checked) return "";
  const Save* const newest = history.newest_complete_save();
  if (is_outdated() || (newest == nullptr && !changes.empty())) return describe_changes();
  if (newest == nullptr) return was_completed ? describe_changes() : "";
  if (has_lost_checkpoints) return "the earlier run's checkpoints are gone";
  if (was_completed && landing.step == 0 && !start.repeats_first_steps)
    return "its first steps differ from those of the completed run";

  // A script that has loaded something goes on to later steps, each perhaps with a new folder.
  const bool has_loaded = landing.step > 0 || start.has_optimizer_state;
  if (save == nullptr || save->paths.empty() || (has_loaded && changes.empty())) return "";
  // A requeued script that saves by the clock also makes folders for other steps.
  const bool expects_new_folders = has_loaded || (!was_completed && changes.empty());
  for (const std::string& path : save->paths) {
    if (lies_beside_a_checkpoint(history, path)) return "";
    if (expects_new_folders && lies_in_output_folder(*newest, path)) return "";
  }
  return "the script saves to another folder";
}

}  // namespace teson::torchrun

#pragma once

#include <filesystem>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/checkpoint/disk.h"

namespace teson::checkpoint {

/// Folders beside the published checkpoints that no reader looks at.
inline constexpr std::string_view partial_prefix = ".partial-";
inline constexpr std::string_view removing_prefix = ".removing-";
inline constexpr std::string_view damaged_prefix = "damaged-";

/// An empty file in a checkpoint that a later audit has found clean.
inline constexpr const char* audited_file_name = "audited";
inline constexpr const char* loss_file_name = "validation_loss";
/// A bucket cannot rename a folder, so a damaged checkpoint's manifest gets this name instead.
inline constexpr const char* damaged_manifest_name = "damaged-manifest.json";

/// In Meta::counters of about one checkpoint an hour. Store::remove_old keeps the newest two, so
/// that a rewind finds an old one however often the run saves.
inline constexpr const char* hourly_counter = "hourly";

/// In Meta::counters of a run that has had a spike (job/spikes.h): the step of the latest.
inline constexpr const char* spike_step_counter = "spike_step";
/// That counter, or 0.
std::int64_t spike_step(const Meta& meta);

/// ".removing-<random>-<name>" beside `path`.
std::filesystem::path removing_name(const std::filesystem::path& path);

/// A folder that is being written: ".partial-<boot>-<random>-<name>", held by a lock that the
/// kernel drops with its writer.
struct PartialFolder {
  std::filesystem::path path;
  Fd lock;
};
Result<PartialFolder> make_partial(Disk& disk, const std::filesystem::path& root, Id id);

/// Whether nobody writes this partial folder any more. When so, `lock` is held, so that no other
/// cleaner decides too.
bool is_abandoned(const std::filesystem::path& partial, Fd& lock);

/// A folder and what is in it; goes on over what is already gone. Does not follow links.
Result<void> remove_tree(Disk& disk, const std::filesystem::path& path);

}  // namespace teson::checkpoint

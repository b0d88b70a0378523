#include "teson/cluster/resume.h"

#include <algorithm>

#include <fmt/format.h>

#include "teson/checkpoint/checkpoint.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {
namespace fs = std::filesystem;

std::optional<job::Config> resumed_config(const job::Config& config, bool start_anew) {
  const job::RunPaths paths{job::run_dir(config)};
  if (start_anew || !job::has_begun(paths)) return std::nullopt;
  auto before = job::load_config(paths.config());
  if (!before) return std::nullopt;
  return std::move(*before);
}

bool has_checkpoint(const job::Config& config, std::optional<std::int64_t> step) {
  std::error_code code;
  for (const auto& entry : std::filesystem::directory_iterator(job::checkpoint_dir(config), code)) {
    const auto id = checkpoint::parse_folder_name(entry.path().filename().string());
    if (id && (!step || id->step == static_cast<std::uint64_t>(*step))) return true;
  }
  return false;
}

std::int64_t newest_checkpoint_step(const job::Config& config) {
  std::int64_t newest = 0;
  std::error_code code;
  for (const auto& entry : fs::directory_iterator(job::checkpoint_dir(config), code)) {
    if (const auto id = checkpoint::parse_folder_name(entry.path().filename().string()))
      newest = std::max(newest, static_cast<std::int64_t>(id->step));
  }
  return newest;
}

Result<void> refuse_checkpoints_of_another_run(const job::Config& config) {
  checkpoint::SystemDisk disk;
  const fs::path dir = job::checkpoint_dir(config);
  TESON_TRY(const auto entries, checkpoint::Store(dir, disk).list());
  for (const auto& entry : entries) {
    const auto checkpoint = checkpoint::Reader::open(entry.path);
    const auto writer = checkpoint.and_then([](const checkpoint::Reader& reader) {
      return job::parse_config(reader.meta().config_text, "its configuration");
    });
    if (!writer) continue;
    const fs::path other = job::run_dir(*writer);
    auto present = job::load_config(job::RunPaths{other}.config());
    std::error_code code;
    if (!present || fs::equivalent(other, job::run_dir(config), code)) return {};
    present->run.dir = other.string();
    if (!fs::equivalent(job::checkpoint_dir(*present), dir, code)) return {};
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' holds the checkpoints of the run in '{}': to go on with that run, "
                    "give --run-dir '{}'; for another one, name another checkpoint.dir",
                    dir.string(), other.string(), other.string()));
  }
  return {};
}

Result<void> check_checkpoints(const job::Config& config, RunJournal& journal,
                               const std::stop_token& stop) {
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(job::checkpoint_dir(config), disk);
  const auto newest = store.newest_complete(stop);
  if (!newest) {
    const Error& error = newest.error();
    if (error.kind == ErrorKind::aborted) return fail(error);
    // All are damaged, which is no mistake of the user's.
    if (error.kind == ErrorKind::invalid) return fail(ErrorKind::failed, error.message);
    return fail(error.kind, fmt::format("the newest checkpoint cannot be read: {}; mend that, or "
                                        "begin from nothing with --start-anew",
                                        error.message));
  }
  for (const auto& skipped : newest->skipped)
    pass_over(config, journal, skipped.path, skipped.reason);
  if (newest->checkpoint)
    journal.begins_after(static_cast<std::int64_t>(newest->checkpoint->meta().step));
  if (!newest->checkpoint && journal.committed_before() > 0) {
    journal.warning(fmt::format(
        "the run had committed step {}, but '{}' holds no checkpoint: it begins again at step 1",
        journal.committed_before(), store.root().string()));
  }
  return {};
}

std::string way_back(const job::Config& config) {
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(job::checkpoint_dir(config), disk);
  const auto entries = store.list();
  const auto good = store.newest_before_skips();
  if (!entries || !good || !*good) return "";
  const fs::path& path = (*good)->path;
  if (path == entries->front().path)
    return fmt::format(". The newest checkpoint, '{}', is from before them", path.string());
  return fmt::format(
      ". The newest checkpoint from before them is '{}'; to go on from there, give --rewind {}",
      path.string(), (*good)->id.step);
}

Result<void> set_aside_after(const job::Config& config, std::int64_t step) {
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(job::checkpoint_dir(config), disk);
  TESON_TRY(const auto entries, store.list());
  for (const auto& entry : entries) {
    if (entry.id.step > static_cast<std::uint64_t>(step))
      TESON_TRY_VOID(store.set_aside(entry.path).map([](const fs::path&) {}));
  }
  return {};
}

void pass_over(const job::Config& config, RunJournal& journal, const fs::path& path,
               const std::string& reason) {
  // Every worker reports it; the first report counts.
  std::error_code code;
  if (!fs::exists(path, code)) return;
  checkpoint::SystemDisk disk;
  const auto aside = checkpoint::Store(job::checkpoint_dir(config), disk).set_aside(path);
  journal.warning(fmt::format(
      "checkpoint '{}' is damaged and passed over ({}); {}", path.filename().string(), reason,
      aside ? "it is kept as '" + aside->filename().string() + "'" : aside.error().message));
}

}  // namespace teson::cluster

#include "teson/controller/storage/resume.h"

#include <algorithm>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/url.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/controller/recovery_policy.h"
#include "teson/job/model_kind.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

// The newest checkpoint that the run has written, unless the run has gone back to its start since.
std::optional<fs::path> last_saved(const job::Config& config) {
  const auto events = job::read_event_records(job::RunPaths{job::run_dir(config)}.events());
  std::optional<fs::path> path;
  for (const auto& event : events.value_or(std::vector<job::EventRecord>())) {
    if (event.kind == job::EventKind::checkpoint) path = event.cause;
    if (event.kind == job::EventKind::resumed && event.step == 0) path.reset();
  }
  return path;
}

}  // namespace

std::optional<job::Config> resumed_config(const job::Config& config, bool start_anew) {
  const job::RunPaths paths{job::run_dir(config)};
  if (start_anew || !job::has_begun(paths)) return std::nullopt;
  auto before = job::load_config(paths.config());
  if (!before) return std::nullopt;
  return std::move(*before);
}

checkpoint::Store checkpoint_store(const job::Config& config) {
  static checkpoint::SystemDisk disk;
  return {job::checkpoint_dir(config),
          disk,
          {.keep_best = static_cast<std::size_t>(config.checkpoint.keep_best)}};
}

bool has_checkpoint(const job::Config& config, std::optional<std::int64_t> step) {
  const auto entries = checkpoint_store(config).list();
  return entries && std::ranges::any_of(*entries, [&](const checkpoint::Entry& entry) {
           return !step || std::cmp_equal(entry.id.step, *step);
         });
}

std::int64_t newest_checkpoint_step(const job::Config& config) {
  std::int64_t newest = 0;
  for (const auto& entry :
       checkpoint_store(config).list().value_or(std::vector<checkpoint::Entry>()))
    newest = std::max(newest, static_cast<std::int64_t>(entry.id.step));
  return newest;
}

Result<void> refuse_checkpoints_of_another_run(const job::Config& config) {
  const fs::path dir = job::checkpoint_dir(config);
  if (is_url(dir)) return {};  // RunMirror has refused those
  TESON_TRY(const auto entries, checkpoint_store(config).list());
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
                               const std::stop_token& stop, checkpoint::Verify what) {
  if (!recovery_policy(config).owns_checkpoints) return {};  // they are the script's own
  const checkpoint::Store store = checkpoint_store(config);
  TESON_TRY_VOID(store.remove_abandoned_uploads());
  const auto newest = store.newest_complete(stop, what);
  if (!newest) {
    const Error& error = newest.error();
    if (error.kind == ErrorKind::aborted) return fail(error);
    // All are damaged, which is no mistake of the user's.
    if (error.kind == ErrorKind::invalid) return fail(ErrorKind::failed, error.message);
    return fail(error.kind, fmt::format("the newest checkpoint cannot be read: {}; fix that, or "
                                        "begin from nothing with --start-anew",
                                        error.message));
  }
  for (const auto& skipped : newest->skipped)
    journal.warning(job::Topic::cost, pass_over(store, skipped));
  if (newest->checkpoint)
    journal.begins_after(static_cast<std::int64_t>(newest->checkpoint->meta().step));
  // A replicated actor replays its journal, and so loses nothing.
  if (!newest->checkpoint && journal.committed_before() > 0 && !job::serves_calls(config)) {
    // Damage never sets the last checkpoint aside. A rollback may, and the controller may die
    // before it has recorded the new start.
    const auto saved = last_saved(config);
    if (job::is_script(config) && saved && !store.has_set_aside(*saved)) {
      return fail(ErrorKind::invalid,
                  "the run has saved before, but '{}' holds no checkpoint; mount or restore that "
                  "folder, or begin again with --start-anew",
                  store.root().string());
    }
    journal.warning(job::Topic::cost,
                    fmt::format("the run had committed step {}, but '{}' holds no checkpoint: it "
                                "begins again at step 1",
                                journal.committed_before(), store.root().string()));
  }
  return {};
}

std::string way_back(const job::Config& config) {
  const checkpoint::Store store = checkpoint_store(config);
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
  const checkpoint::Store store = checkpoint_store(config);
  TESON_TRY(const auto entries, store.list());
  for (const auto& entry : entries) {
    if (entry.id.step > static_cast<std::uint64_t>(step))
      TESON_TRY_VOID(store.set_aside(entry.path));
  }
  return {};
}

std::string pass_over(const checkpoint::Store& store, const checkpoint::Skipped& damaged) {
  const auto aside = store.set_aside(damaged.path);
  return fmt::format(
      "checkpoint '{}' is damaged and passed over ({}); {}", damaged.path.filename().string(),
      damaged.reason,
      aside ? "it is kept as '" + aside->filename().string() + "'" : aside.error().message);
}

}  // namespace teson::controller

#include "teson/weights/open_checkpoint.h"

#include <system_error>

#include <fmt/format.h>

#include "teson/base/file_exists.h"
#include "teson/base/url.h"
#include "teson/checkpoint/disk.h"
#include "teson/checkpoint/files.h"
#include "teson/checkpoint/manifest.h"
#include "teson/console/output.h"
#include "teson/job/config.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_folder.h"

namespace teson::weights {
namespace {
namespace fs = std::filesystem;

// Where the checkpoints of a run lie; a folder that is no run's is taken as that place itself.
Result<fs::path> checkpoints_of(const fs::path& folder) {
  const job::RunPaths run{folder};
  if (!file_exists(run.config())) return folder;
  TESON_TRY(auto config, job::load_config(run.config()));
  if (job::is_script(config)) TESON_TRY_VOID(job::require(config, job::Feature::generation));
  config.run.dir = folder.string();
  return job::checkpoint_dir(config);
}

// Damage is no mistake of who asks.
Error as_failure(Error error) {
  if (error.kind == ErrorKind::invalid) error.kind = ErrorKind::failed;
  return error;
}

Result<checkpoint::Reader> open_best(const fs::path& run) {
  TESON_TRY(const auto place, checkpoints_of(run));
  checkpoint::SystemDisk disk;
  TESON_TRY(const auto best, checkpoint::Store(place, disk).best());
  if (!best.empty()) return checkpoint::Reader::open(best.front().path).map_error(as_failure);
  return fail(
      ErrorKind::invalid,
      fmt::format(
          "no checkpoint in '{}' has a validation loss; train with checkpoint.keep_best = 1",
          place.string()));
}

}  // namespace

Result<checkpoint::Reader> open_checkpoint(const fs::path& folder, checkpoint::Verify what) {
  TESON_TRY(const auto names, checkpoint::list_folder(folder));
  const bool is_there = !names.empty() || file_exists(folder);
  if (!is_there && folder.filename() == "best") return open_best(folder.parent_path());
  if (!is_there) return fail(ErrorKind::invalid, fmt::format("there is no '{}'", folder.string()));
  if (names.contains(std::string(checkpoint::manifest_file_name)))
    return checkpoint::Reader::open(folder).map_error(as_failure);
  TESON_TRY(const auto place, checkpoints_of(folder));
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(place, disk);
  if (is_url(place)) what = checkpoint::Verify::sizes;
  TESON_TRY(auto newest, store.newest_complete({}, what).map_error(as_failure));
  for (const auto& skipped : newest.skipped) {
    console::tell_message(
        fmt::format("passed over '{}': {}", skipped.path.string(), skipped.reason));
  }
  if (!newest.checkpoint) {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' holds no complete checkpoint; a run writes one when it ends, and as "
                    "checkpoint.interval or checkpoint.every say",
                    place.string()));
  }
  return std::move(*newest.checkpoint);
}

}  // namespace teson::weights

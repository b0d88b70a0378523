#include "teson/checkpoint/fork.h"

#include <system_error>
#include <utility>

#include <fcntl.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/checkpoint/bucket.h"
#include "teson/checkpoint/manifest.h"
#include "teson/checkpoint/names.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;

Result<void> link_or_copy(Disk& disk, const fs::path& from, const fs::path& to) {
  std::error_code code;
  fs::create_hard_link(from, to, code);
  if (!code) return {};
  fs::copy_file(from, to, code);
  if (code) return fail_errno("copy", from, code.value());
  TESON_TRY(const Fd file, open_file(to, O_RDONLY));
  return disk.sync(file.get(), to);
}

Result<void> fork_checkpoint(Disk& disk, const fs::path& source, const fs::path& root,
                             std::uint64_t incarnation, std::string config_text,
                             const std::function<void(Meta&)>& amend) {
  TESON_TRY(const std::string before, read_text(source / manifest_file_name, manifest_bytes_max));
  TESON_TRY(Manifest manifest, decode_manifest(before));
  manifest.meta.incarnation = incarnation;
  manifest.meta.config_text = std::move(config_text);
  // No rollback may go back past it, to other settings.
  manifest.meta.counters.erase(audited_step_counter);
  if (amend) amend(manifest.meta);
  TESON_TRY(const std::string after, encode_manifest(manifest));
  const Id id{incarnation, manifest.meta.step};
  if (!disk_of(root, disk).traits().has_folders) {
    const fs::path copy = root / folder_name(id);
    TESON_TRY_VOID(ask_bucket("copy_arrays", source, {{"to", copy.string()}}));
    return write_text(copy / manifest_file_name, after);
  }
  // After an error, Store::clean_stale removes this folder.
  TESON_TRY(const PartialFolder partial, make_partial(disk, root, id));
  for (const ManifestSection& section : manifest.sections) {
    for (std::uint32_t index = 0; index < section.shards.size(); ++index) {
      const std::string name = shard_file_name(section.name, index);
      TESON_TRY_VOID(link_or_copy(disk, source / name, partial.path / name));
    }
  }
  TESON_TRY_VOID(write_file_atomic(partial.path / manifest_file_name, after));
  TESON_TRY_VOID(disk.rename(partial.path, root / folder_name(id)));
  return disk.sync_folder(root);
}

}  // namespace teson::checkpoint

#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <stop_token>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/checkpoint/blocked_matrix.h"
#include "teson/checkpoint/disk.h"
#include "teson/checkpoint/meta.h"
#include "teson/checkpoint/source.h"
#include "teson/checkpoint/write_team.h"

namespace teson::checkpoint {

/// One array of a training state ("weights", "adam_m", "adam_v"), as bytes in memory order. The
/// memory stays the caller's and must not change until the call that takes it returns.
struct Section {
  std::string name;
  std::span<const std::byte> bytes;
  /// Which pieces of the array these are, one after the other. None: all of it or, where several
  /// processes write together, what follows the parts of the ranks before.
  std::vector<Piece> pieces = {};
  /// If set, it takes the place of `bytes`.
  std::optional<Source> source = {};
  /// `pieces` are ranges of the array with these in blocks. All writers give the same.
  std::vector<BlockedMatrix> blocked = {};

  std::uint64_t size() const { return source ? source->bytes : bytes.size(); }
};

/// Sections, most of them in memory of their own.
struct StateCopy {
  std::vector<Section> sections;
  /// If set, AsyncWriter calls this on its own thread to complete the sections' bytes.
  using Fill = std::function<Result<void>()>;
  Fill fill;

  /// Adds one in memory of its own. Returns its bytes, which are undefined.
  std::span<std::byte> add(std::string name, std::size_t bytes, std::vector<Piece> pieces = {});
  /// Adds one that lies elsewhere.
  void add(Section section);
  /// Removes all. Their own memory stays, for as many sections of about the same sizes.
  void clear() {
    sections.clear();
    fill = nullptr;
  }

 private:
  struct Memory {
    std::shared_ptr<std::byte[]> place;
    std::size_t bytes = 0;
  };
  std::vector<Memory> memory_;
};

/// Which checkpoint is newer: the higher incarnation, then the higher step.
struct Id {
  std::uint64_t incarnation = 0;
  std::uint64_t step = 0;
  auto operator<=>(const Id&) const = default;
};

/// "inc-000001-step-000000009900": sorts by number as text too.
std::string folder_name(Id id);
/// The reverse, whatever the padding; nothing for any other name.
std::optional<Id> parse_folder_name(std::string_view name);

struct Entry {
  Id id;
  std::filesystem::path path;
};

/// A checkpoint that was passed over, and why ("'…/weights-00001.bin': block 3 … checksum …").
struct Skipped {
  std::filesystem::path path;
  std::string reason;
};

/// In Meta::counters of a run with audits: the step of the last clean one.
inline constexpr const char* audited_step_counter = "audited_step";

struct Manifest;
struct PartialFolder;

/// How much of a checkpoint is checked ahead. Whatever is read later is verified then.
enum class Verify : std::uint8_t {
  sizes,    ///< that all files are there, with their sizes
  weights,  ///< also every byte of the section "weights"
  all,
};

/// One complete checkpoint, open for reading. Movable; one thread at a time, several readers of one
/// folder are fine.
class Reader {
 public:
  /// Reads and checks only the manifest; other files are opened when they are needed. Any fault is
  /// `invalid` (or `failed` when the system refuses) and names the file. `folder` may have any
  /// name, and may be a URL.
  static Result<Reader> open(const std::filesystem::path& folder);
  Reader(Reader&&) noexcept;
  Reader& operator=(Reader&&) noexcept;
  ~Reader();

  const std::filesystem::path& path() const;
  const Meta& meta() const;
  /// The step up to which its history is trusted: that of the last clean audit before it, or its
  /// own if the run has no audits or Store::remove_old has seen a later one.
  std::int64_t audited_step() const;
  /// As record_validation_loss has left it; infinite for NaN.
  std::optional<double> validation_loss() const;
  std::vector<std::string> section_names() const;
  /// nothing if there is no such section.
  std::optional<std::uint64_t> section_bytes(std::string_view name) const;

  /// `aborted` when `stop` was asked for.
  Result<void> verify(const std::stop_token& stop = {}, Verify what = Verify::all) const;
  /// A read that finds damage returns what `handler` makes of its error.
  void on_damage(std::function<Error(const Error&)> handler) { on_damage_ = std::move(handler); }
  /// The bytes [offset, offset + into.size()) of a section's array, each block verified. On an
  /// error `into` holds no promise.
  Result<void> read(std::string_view section, std::uint64_t offset,
                    std::span<std::byte> into) const;
  /// A whole section of fp32; refuses a size that differs from `into`'s.
  Result<void> read_floats(std::string_view section, std::span<float> into) const;
  /// A whole section in new memory.
  Result<std::vector<float>> read_floats(std::string_view section) const;

 private:
  Reader();
  struct Files;
  std::unique_ptr<Files> files_;
  std::function<Error(const Error&)> on_damage_;
};

Result<void> record_validation_loss(const std::filesystem::path& checkpoint, double loss);

/// The newest checkpoint that is whole, and the newer ones that are not.
struct Newest {
  std::optional<Reader> checkpoint;
  std::vector<Skipped> skipped;
};

struct Options {
  /// Largest payload of one file; a section is cut into as many as it takes.
  std::uint64_t shard_bytes = 256ULL << 20;
  /// Unit of checksums and of reading.
  std::uint32_t block_bytes = 64U << 10;
  /// So many with the lowest validation loss are never old, nor are those that have none yet.
  std::size_t keep_best = 0;
};

/// Bytes that must be free before arrays of `bytes` are written: theirs, and a little for what else
/// a checkpoint holds.
std::uint64_t room_needed(std::uint64_t bytes);

/// The checkpoints of one run: a folder with one folder a checkpoint. A checkpoint is written under
/// a name that no reader looks at
/// (".partial-…"), made durable, then published by one rename; removed by the reverse
/// (".removing-…"). So a reader, or a process killed at any instruction, sees a whole checkpoint or
/// none. In a bucket, where `root` is a URL, the manifest's upload publishes it instead.
/// Layout: docs/formats/checkpoint.md.
///
/// Threads: any, and other processes beside: each call stands alone. `disk` outlives the store.
class Store {
 public:
  Store(std::filesystem::path root, Disk& disk, Options options = {});

  const std::filesystem::path& root() const { return root_; }

  /// Writes and publishes; returns the folder. Makes `root` if needed. On any error nothing is
  /// published and what was written is removed: `failed` with the system's reason (disk full, no
  /// permission), `invalid` for a state that contradicts itself (parameters beyond the sections, a
  /// section name twice), `aborted` when `stop` was asked for (looked at once a block). A whole
  /// checkpoint of the same incarnation and step with the same chain hash counts as written; with
  /// another one it is `invalid`, and so is an incarnation older than one that is there.
  ///
  /// Several processes write one together, each with its part of every section: all call this with
  /// the same meta, section names and `team`. Each verifies its own files. Rank 0
  /// publishes, and gets the error of any of them.
  Result<std::filesystem::path> write(const Meta& meta, std::span<const Section> sections,
                                      std::stop_token stop = {}, const WriteTeam& team = {}) const;

  /// Published checkpoints, newest first; says nothing of their contents. A root that does not
  /// exist holds none.
  Result<std::vector<Entry>> list() const;

  /// The newest one that passes Reader::verify; none only where there are none. Only damage
  /// is passed over: a newer one that cannot be read for another reason (no permission, a failing
  /// disk, no descriptors left) is that error. `invalid` if all are damaged; `aborted` when `stop`
  /// was asked for.
  Result<Newest> newest_complete(const std::stop_token& stop = {}, Verify what = Verify::all) const;

  /// Those that have a validation loss, lowest first.
  Result<std::vector<Entry>> best() const;

  /// Renames a damaged one to "damaged-…", which no reader looks at and nobody removes; returns the
  /// new path. One that is already gone is no error.
  Result<std::filesystem::path> set_aside(const std::filesystem::path& path) const;
  /// Whether `set_aside` has kept a checkpoint that was at `path`.
  bool has_set_aside(const std::filesystem::path& path) const;

  /// Removes all but the newest `keep` (at least 1) complete ones. Before it removes anything, the
  /// newest kept one is verified; damaged ones count for nothing, and stay. Where
  /// steps were skipped, the newest one from before them stays too, until `keep` in a row have been
  /// written without another skip. So do the newest one up to the last clean audit, and that
  /// before the latest spike. Returns what was removed.
  Result<std::vector<std::filesystem::path>> remove_old(std::size_t keep,
                                                        Verify newest = Verify::all) const;

  /// Before a write of arrays of `bytes`: where the room is short, removes the oldest complete ones
  /// until it will do, but never the newest. The best, that from before skipped steps and the
  /// audited one go last. Removes none where all would not do. Returns what was removed.
  Result<std::vector<std::filesystem::path>> make_room(std::uint64_t bytes) const;

  /// The newest complete one that no skipped steps led to: the state to go back to. None where all
  /// were written amid such steps. Reads no arrays.
  Result<std::optional<Entry>> newest_before_skips() const;

  /// Removes what dead writers and half-done removals left. A living writer's folder is locked and
  /// stays; one of another boot or host goes an hour after its last change. Returns what was
  /// removed.
  Result<std::vector<std::filesystem::path>> clean_stale() const;

  /// Removes a bucket's folders that have no manifest and are older than `before`.
  Result<void> remove_abandoned_uploads(Id before = {UINT64_MAX, 0}) const;

  /// Tries what publishing needs of a local folder. The error names the cause and the remedy.
  Result<void> probe() const;

 private:
  /// Checks that there is a place for it and makes its folder. Without a path if a bucket has it
  /// already.
  Result<PartialFolder> begin(Id id, const Manifest& manifest) const;
  Result<void> publish(const std::filesystem::path& partial, const Meta& meta) const;
  Result<void> commit(const std::filesystem::path& folder, const Manifest& manifest,
                      const WriteTeam& team) const;
  std::filesystem::path root_;
  Disk& disk_;
  Options options_;
};

}  // namespace teson::checkpoint

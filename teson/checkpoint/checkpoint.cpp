#include "teson/checkpoint/checkpoint.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/check.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/pages.h"
#include "teson/base/random.h"
#include "teson/checkpoint/bucket.h"
#include "teson/checkpoint/files.h"
#include "teson/checkpoint/manifest.h"
#include "teson/checkpoint/names.h"
#include "teson/checkpoint/shard_file.h"
#include "teson/net/codec.h"

namespace teson::checkpoint {
namespace fs = std::filesystem;
namespace {

/// Beyond the arrays: manifest, headers, tables, the file system's own.
constexpr std::uint64_t free_bytes_spare = 1U << 20;
/// How often a folder that others change is listed again.
constexpr int list_attempts_max = 5;

/// Everybody's value, by rank. Returns well on all of the team or on none.
template <typename T>
Result<std::vector<T>> gather(const WriteTeam& team, T own) {
  std::vector<T> all;
  if (team.size == 1) {
    all.push_back(std::move(own));
    return all;
  }
  TESON_TRY(const auto texts, team.gather(net::encode(own)));
  for (const std::string& text : texts) {
    TESON_TRY(auto value, net::decode<T>(text));
    all.push_back(std::move(value));
  }
  return all;
}

/// What a rank has of a section.
struct Part {
  std::uint64_t bytes = 0;
  std::vector<Piece> pieces;
};

std::vector<Part> parts_of(std::span<const Section> sections) {
  std::vector<Part> parts;
  for (const Section& section : sections) {
    std::uint64_t bytes = 0;
    for (const Piece& piece : section.pieces)
      bytes += piece.bytes;
    TESON_CHECK(section.pieces.empty() || bytes == section.size(), section.name, bytes);
    parts.push_back({section.size(), section.pieces});
  }
  return parts;
}

/// Which pieces of the array follow each other in a section's files. Empty where these are as the
/// array is.
std::vector<Piece> order_of(const std::vector<std::vector<Part>>& parts, std::size_t number) {
  std::vector<Piece> pieces;
  std::uint64_t stored = 0;
  for (const auto& of_rank : parts) {
    const Part& part = of_rank.at(number);
    append(pieces, part.pieces);
    if (part.pieces.empty() && part.bytes > 0) pieces.push_back({stored, part.bytes});
    stored += part.bytes;
  }
  std::uint64_t at = 0;
  const bool is_in_order = std::ranges::all_of(pieces, [&](const Piece& piece) {
    return piece.offset == std::exchange(at, at + piece.bytes);
  });
  return is_in_order ? std::vector<Piece>() : pieces;
}

Result<Manifest> plan(const Meta& meta, std::span<const Section> sections,
                      const std::vector<std::vector<Part>>& parts, const Options& options) {
  Manifest manifest{.meta = meta, .block_bytes = options.block_bytes, .sections = {}};
  for (std::size_t number = 0; number < sections.size(); ++number) {
    std::vector<std::uint64_t> sizes;
    for (const auto& of_rank : parts)
      sizes.push_back(of_rank.at(number).bytes);
    manifest.sections.push_back(plan_section(sections[number].name, sizes, options.shard_bytes));
    manifest.sections.back().pieces = order_of(parts, number);
    manifest.sections.back().blocked = sections[number].blocked;
  }
  TESON_TRY_VOID(validate(manifest));
  return manifest;
}

Result<void> check_room(Disk& disk, const fs::path& root, const Manifest& manifest) {
  std::uint64_t bytes = 0;
  for (const auto& section : manifest.sections)
    bytes += section.bytes;
  const std::uint64_t needed = room_needed(bytes);
  TESON_TRY(const std::uint64_t free, disk.free_bytes(root));
  if (free >= needed) return {};
  return fail(
      ErrorKind::failed,
      fmt::format("no room for a checkpoint of {} MB in '{}', which has {} MB free: free at "
                  "least {} MB there",
                  needed / 1000000 + 1, root.string(), free / 1000000,
                  (needed - free) / 1000000 + 1));
}

/// What a rank has written: the checksums of its files, section by section.
using Written = std::vector<std::vector<std::uint64_t>>;

/// Writes one file with a section's bytes from `offset` on.
Result<std::uint64_t> write_file_of(Disk& disk, const fs::path& path, const ShardHeader& header,
                                    const Section& section, std::uint64_t offset,
                                    const std::stop_token& stop) {
  if (!section.source)
    return write_shard(disk, path, header, section.bytes.subspan(offset, header.payload_bytes),
                       stop);
  std::vector<std::byte> block;
  const auto copy = [&](std::uint64_t at, std::size_t bytes) -> Result<std::span<const std::byte>> {
    block.resize(bytes);
    TESON_TRY_VOID(section.source->read(offset + at, block));
    return std::span<const std::byte>(block);
  };
  return write_shard(disk, path, header, copy, stop);
}

/// Writes the files that hold this rank's parts, and reads them back.
Result<Written> write_parts(Disk& disk, const fs::path& folder, const Manifest& manifest,
                            std::span<const Section> sections,
                            const std::vector<std::vector<Part>>& parts, int rank,
                            const std::stop_token& stop) {
  Written written(sections.size());
  std::vector<std::tuple<fs::path, ShardHeader, std::uint64_t>> unverified;
  for (std::size_t number = 0; number < sections.size(); ++number) {
    const auto& section = manifest.sections[number];
    std::uint64_t begin = 0;
    for (int before = 0; before < rank; ++before)
      begin += parts[static_cast<std::size_t>(before)][number].bytes;
    const std::uint64_t end = begin + sections[number].size();
    for (std::uint32_t index = 0; index < section.shards.size(); ++index) {
      const auto& shard = section.shards[index];
      if (shard.offset < begin || shard.offset >= end) continue;
      const fs::path path = folder / shard_file_name(section.name, index);
      const ShardHeader header = expected_header(manifest, section, index);
      TESON_TRY(const std::uint64_t checksum,
                write_file_of(disk, path, header, sections[number], shard.offset - begin, stop));
      unverified.emplace_back(path, header, checksum);
      written[number].push_back(checksum);
    }
  }
  if (disk.traits().verifies_writes) return disk.sync_folder(folder).map([&] { return written; });
  // Only now, since training may be waiting for the state that it has lent.
  for (const auto& [path, header, checksum] : unverified) {
    TESON_TRY(const ShardReader file, ShardReader::open(path, header, checksum));
    TESON_TRY_VOID(file.verify(stop));
  }
  return written;
}

Result<void> take_checksums(Manifest& manifest, const std::vector<Result<Written>>& written) {
  for (std::size_t rank = 0; rank < written.size(); ++rank) {
    if (!written[rank]) {
      return written.size() == 1 ? fail(written[rank].error())
                                 : fail(written[rank].error().in(fmt::format("rank {}", rank)));
    }
  }
  for (std::size_t number = 0; number < manifest.sections.size(); ++number) {
    auto shard = manifest.sections[number].shards.begin();
    for (const auto& of_rank : written) {
      for (const std::uint64_t checksum : of_rank->at(number))
        (shard++)->checksum = checksum;
    }
  }
  return {};
}

Result<void> write_manifest(Disk& disk, const fs::path& folder, const Manifest& manifest) {
  TESON_TRY(const std::string text, encode_manifest(manifest));
  const fs::path path = folder / manifest_file_name;
  TESON_TRY(const Fd file, disk.create(path));
  TESON_TRY_VOID(disk.write(file.get(), std::as_bytes(std::span(text)), path));
  TESON_TRY_VOID(disk.sync(file.get(), path));
  return disk.sync_folder(folder);
}

/// Whether the checkpoint itself is at fault: wrong bytes, missing files. Of any other error it may
/// be innocent.
bool is_damage(const Error& error) {
  return error.kind == ErrorKind::invalid;
}

bool is_gone(const fs::path& path) {
  return is_present(path) == false;
}

fs::path aside_of(const fs::path& checkpoint) {
  return checkpoint.parent_path() / (std::string(damaged_prefix) + checkpoint.filename().string());
}

bool is_removed(const Disk& disk, const fs::path& checkpoint) {
  return is_gone(disk.traits().has_folders ? checkpoint : checkpoint / manifest_file_name);
}

/// Opens a published one and compares what it says with what its folder is called.
Result<Reader> open_named(const Entry& entry, Verify what, const std::stop_token& stop = {}) {
  TESON_TRY(Reader reader, Reader::open(entry.path));
  const auto& meta = reader.meta();
  if (Id{meta.incarnation, meta.step} != entry.id) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' holds incarnation {} step {}: the folder was renamed",
                            entry.path.string(), meta.incarnation, meta.step));
  }
  TESON_TRY_VOID(reader.verify(stop, what));
  return reader;
}

/// Whether a whole checkpoint of this state is at `path`. One of another history is `invalid`.
Result<bool> is_written(const fs::path& path, const Meta& meta, Verify what) {
  const auto existing = open_named({{meta.incarnation, meta.step}, path}, what);
  if (!existing && !is_damage(existing.error())) return fail(existing.error());
  if (!existing || existing->meta().chain_hash == meta.chain_hash) return existing.has_value();
  return fail(
      ErrorKind::invalid,
      fmt::format("'{}' is there already, with another history ({}, this state has {}): resume "
                  "under a new incarnation, or name another run folder",
                  path.string(), existing->meta().chain_hash, meta.chain_hash));
}

/// A checkpoint that can be opened, as it is weighed before any is removed.
struct Candidate {
  Entry entry;
  std::uint64_t bytes = 0;         ///< of its arrays
  std::int64_t steps_skipped = 0;  ///< from the first step on, up to it
  bool last_skipped = false;       ///< whether its own step was
  std::int64_t audited_step = 0, spike_step = 0;
  std::optional<double> loss;
  bool is_hourly = false;

  std::int64_t step() const { return static_cast<std::int64_t>(entry.id.step); }
};

Candidate candidate_of(const Entry& entry, const Reader& reader) {
  Candidate candidate{
      .entry = entry, .audited_step = reader.audited_step(), .loss = reader.validation_loss()};
  for (const auto& section : reader.section_names())
    candidate.bytes += reader.section_bytes(section).value_or(0);
  const auto& meta = reader.meta();
  const auto step = static_cast<std::int64_t>(meta.step);
  const auto counter = [&](const char* name, std::int64_t otherwise) {
    const auto found = meta.counters.find(name);
    return found == meta.counters.end() ? otherwise : found->second;
  };
  candidate.steps_skipped = step - counter("updates", step);
  candidate.last_skipped = counter("skipped_in_a_row", 0) > 0;
  candidate.is_hourly = meta.counters.contains(hourly_counter);
  candidate.spike_step = spike_step(meta);
  return candidate;
}

/// Newest first. What cannot be read may be worth mending, and counts for nothing.
Result<std::vector<Candidate>> candidates_in(const Store& store, Verify newest = Verify::sizes) {
  TESON_TRY(const auto entries, store.list());
  std::vector<Candidate> candidates;
  for (const auto& entry : entries) {
    const auto reader = open_named(entry, candidates.empty() ? newest : Verify::sizes);
    if (!reader && candidates.empty() && !is_damage(reader.error())) return fail(reader.error());
    if (reader) candidates.push_back(candidate_of(entry, *reader));
  }
  return candidates;
}

/// From `at` back over those that were written after steps had been skipped.
std::size_t before_skips(const std::vector<Candidate>& candidates, std::size_t at) {
  while (at + 1 < candidates.size() &&
         candidates[at].steps_skipped > candidates[at + 1].steps_skipped)
    ++at;
  return at;
}

/// Where a failed audit would roll back to; candidates.size() if that is step 0.
std::size_t newest_audited(const std::vector<Candidate>& candidates) {
  std::size_t at = 0;
  while (at < candidates.size() && candidates[at].step() > candidates.front().audited_step)
    ++at;
  return at;
}

/// Where a replay of the latest spike would start; candidates.size() if there is none.
std::size_t before_spike(const std::vector<Candidate>& candidates) {
  std::size_t at = 0;
  while (at < candidates.size() && candidates[at].step() >= candidates.front().spike_step)
    ++at;
  return at;
}

/// Whether it is among the `count` with the lowest loss, or may still turn out to be. Of equal ones
/// the oldest wins.
bool may_be_best(const std::vector<Candidate>& candidates, std::size_t at, std::size_t count) {
  const Candidate& own = candidates[at];
  const auto is_better = [&](const Candidate& other) {
    return other.loss && own.loss &&
           std::tie(other.loss, other.entry.id) < std::tie(own.loss, own.entry.id);
  };
  return std::cmp_less(std::ranges::count_if(candidates, is_better), count);
}

Failure all_damaged(const fs::path& root, const std::vector<Skipped>& skipped) {
  const auto& newest = skipped.front();
  return fail(
      ErrorKind::invalid,
      fmt::format("no checkpoint in '{}' is whole; the newest of {}, '{}': {}; put back a "
                  "copy, or begin from nothing with --start-anew",
                  root.string(), skipped.size(), newest.path.filename().string(), newest.reason));
}

}  // namespace

std::uint64_t room_needed(std::uint64_t bytes) {
  return bytes + bytes / 1000 + free_bytes_spare;  // checksums take far less than a thousandth
}

std::span<std::byte> StateCopy::add(std::string name, std::size_t bytes,
                                    std::vector<Piece> pieces) {
  if (memory_.size() == sections.size()) memory_.emplace_back();
  Memory& memory = memory_[sections.size()];
  // A script's state grows a little from save to save, and new pages take longer than the copy.
  if (memory.bytes < bytes) {
    const std::size_t room = bytes + bytes / 64;
    memory = {};
    memory = {allocate_pages(room), room};
  }
  sections.push_back({std::move(name), {memory.place.get(), bytes}, std::move(pieces)});
  return {memory.place.get(), bytes};
}

void StateCopy::add(Section section) {
  if (memory_.size() == sections.size()) memory_.emplace_back();
  memory_[sections.size()] = {};
  sections.push_back(std::move(section));
}

Store::Store(fs::path root, Disk& disk, Options options)
    : root_(std::move(root)), disk_(disk_of(root_, disk)), options_(options) {
  options_.shard_bytes = std::min(options_.shard_bytes, disk_.traits().file_bytes_max);
  TESON_CHECK(options_.shard_bytes > 0 && options_.block_bytes > 0 &&
                  options_.block_bytes <= block_bytes_max,
              options_.shard_bytes, options_.block_bytes);
}

Result<fs::path> Store::write(const Meta& meta, std::span<const Section> sections,
                              std::stop_token stop, const WriteTeam& team) const {
  const Id id{meta.incarnation, meta.step};
  stop_bucket_requests_with(stop);
  TESON_TRY(const auto parts, gather(team, parts_of(sections)));
  TESON_TRY(Manifest manifest, plan(meta, sections, parts, options_));
  Result<PartialFolder> partial;
  if (team.rank == 0) partial = begin(id, manifest);
  TESON_TRY(
      const auto places,
      gather(team, partial.map([](const PartialFolder& folder) { return folder.path.string(); })));
  if (!places.front()) return fail(places.front().error());
  const fs::path folder = *places.front();
  if (folder.empty()) return root_ / folder_name(id);

  TESON_TRY(const auto written,
            gather(team, write_parts(disk_, folder, manifest, sections, parts, team.rank, stop)));
  if (team.rank != 0) return root_ / folder_name(id);
  const auto published =
      take_checksums(manifest, written).and_then([&] { return commit(folder, manifest, team); });
  if (published) return root_ / folder_name(id);
  // A removal that fails too leaves a folder that no reader looks at; clean_stale takes it later.
  // In a bucket, another writer may have published the same folder.
  if (disk_.traits().has_folders) (void)remove_tree(disk_, folder);
  return fail(published.error());
}

Result<void> Store::commit(const fs::path& folder, const Manifest& manifest,
                           const WriteTeam& team) const {
  if (team.before_publishing) TESON_TRY_VOID(team.before_publishing(manifest.meta.step));
  if (disk_.traits().has_folders) {
    TESON_TRY_VOID(write_manifest(disk_, folder, manifest));
    return publish(folder, manifest.meta);
  }
  TESON_TRY_VOID(check_sizes(folder, manifest));
  return write_manifest(disk_, folder, manifest);
}

Result<PartialFolder> Store::begin(Id id, const Manifest& manifest) const {
  if (disk_.traits().has_folders) TESON_TRY_VOID(make_folders(root_));
  // A writer of an earlier history, or another run in the same folder: its checkpoint would count
  // as old, and go, the moment it is written.
  TESON_TRY(const auto entries, list());
  if (!entries.empty() && entries.front().id.incarnation > id.incarnation) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' is of a newer history than incarnation {}: this state is not "
                            "written beside it; name another checkpoint.dir",
                            entries.front().path.string(), id.incarnation));
  }
  TESON_TRY_VOID(check_room(disk_, root_, manifest));
  if (disk_.traits().has_folders) return make_partial(disk_, root_, id);
  const fs::path folder = root_ / folder_name(id);
  TESON_TRY(const bool is_there, is_written(folder, manifest.meta, Verify::sizes));
  if (is_there) return PartialFolder();
  // The marks of a damaged one of this name must not count for the new one.
  if (!is_removed(disk_, folder) || !is_gone(folder / damaged_manifest_name))
    TESON_TRY_VOID(disk_.remove(folder));
  return PartialFolder{folder, {}};
}

Result<void> Store::publish(const fs::path& partial, const Meta& meta) const {
  const fs::path final_path = root_ / folder_name({meta.incarnation, meta.step});
  if (!is_gone(final_path)) {
    TESON_TRY(const bool is_there, is_written(final_path, meta, Verify::all));
    if (is_there) return remove_tree(disk_, partial);
    TESON_TRY_VOID(set_aside(final_path));
  }
  TESON_TRY_VOID(disk_.rename(partial, final_path));
  if (auto synced = disk_.sync_folder(root_); !synced) {
    return fail(synced.error().in(fmt::format(
        "'{}' was published but may not survive a loss of power", final_path.string())));
  }
  return {};
}

Result<std::vector<Entry>> Store::list() const {
  std::vector<Entry> entries;
  TESON_TRY(const auto names, list_folder(root_));
  for (const auto& [name, bytes] : names) {
    const auto id = parse_folder_name(name);
    if (!id) continue;
    TESON_TRY(const bool is_published,
              disk_.traits().has_folders ? true : is_present(root_ / name / manifest_file_name));
    if (is_published) entries.push_back({*id, root_ / name});
  }
  std::sort(entries.begin(), entries.end(), [](const auto& a, const auto& b) {
    return std::pair(b.id, b.path) < std::pair(a.id, a.path);
  });
  return entries;
}

Result<Newest> Store::newest_complete(const std::stop_token& stop, Verify what) const {
  for (int attempt = 0; attempt < list_attempts_max; ++attempt) {
    TESON_TRY(const auto entries, list());
    Newest newest;
    bool changed = false;  // a writer removed one that was listed: there are newer ones by now
    for (const auto& entry : entries) {
      auto reader = open_named(entry, what, stop);
      if (reader) {
        newest.checkpoint = std::move(*reader);
        return newest;
      }
      changed = is_removed(disk_, entry.path);
      if (changed) break;
      if (!is_damage(reader.error())) return fail(reader.error());
      newest.skipped.push_back({entry.path, reader.error().message});
    }
    if (changed) continue;
    if (!newest.skipped.empty()) return all_damaged(root_, newest.skipped);
    return newest;
  }
  return fail(ErrorKind::failed,
              fmt::format("the checkpoints in '{}' vanish while they are read; is another program "
                          "cleaning it?",
                          root_.string()));
}

Result<std::vector<Entry>> Store::best() const {
  TESON_TRY(auto candidates, candidates_in(*this));
  std::ranges::sort(candidates, {},
                    [](const auto& one) { return std::pair(one.loss, one.entry.id); });
  std::vector<Entry> entries;
  for (const Candidate& candidate : candidates)
    if (candidate.loss) entries.push_back(candidate.entry);
  return entries;
}

Result<fs::path> Store::set_aside(const fs::path& path) const {
  if (!disk_.traits().has_folders) {
    TESON_TRY_VOID(disk_.rename(path / manifest_file_name, path / damaged_manifest_name));
    return path;
  }
  fs::path aside = aside_of(path);
  if (is_gone(path)) return aside;
  // An earlier one of the same name is kept too.
  if (!is_gone(aside)) aside += fmt::format("-{:016x}", entropy64());
  const auto renamed = disk_.rename(path, aside);
  if (!renamed && !is_gone(path)) return fail(renamed.error());
  TESON_TRY_VOID(disk_.sync_folder(root_));
  return aside;
}

bool Store::has_set_aside(const fs::path& path) const {
  return !is_gone(disk_.traits().has_folders ? aside_of(path) : path / damaged_manifest_name);
}

Result<std::vector<fs::path>> Store::remove_old(std::size_t keep, Verify newest) const {
  if (keep == 0)
    return fail(ErrorKind::invalid, "keep must be at least 1: the newest checkpoint always stays");
  TESON_TRY(const auto candidates, candidates_in(*this, newest));
  const std::size_t before_trouble = before_skips(candidates, keep - 1);
  const std::size_t audited = newest_audited(candidates);
  // A run that resumes from that one must not roll back further, since older ones are about to go.
  if (audited < candidates.size() && candidates[audited].audited_step != candidates[audited].step())
    TESON_TRY_VOID(disk_.touch(candidates[audited].entry.path / audited_file_name));
  std::vector<fs::path> removed;
  int hourly = 0;
  for (std::size_t i = 0; i < candidates.size(); ++i) {
    if ((candidates[i].is_hourly && ++hourly <= 2) || i < keep) continue;
    if (i == before_trouble || i == audited || i == before_spike(candidates)) continue;
    if (may_be_best(candidates, i, options_.keep_best)) continue;
    const fs::path& path = candidates[i].entry.path;
    TESON_TRY(const bool discarded, disk_.discard(path));
    if (discarded) removed.push_back(path);
  }
  if (!removed.empty()) TESON_TRY_VOID(disk_.sync_folder(root_));
  if (!candidates.empty()) TESON_TRY_VOID(remove_abandoned_uploads(candidates.front().entry.id));
  return removed;
}

Result<std::vector<fs::path>> Store::make_room(std::uint64_t bytes) const {
  std::vector<fs::path> removed;
  const std::uint64_t needed = room_needed(bytes);
  TESON_TRY(std::uint64_t free, disk_.free_bytes(root_));
  if (free >= needed) return removed;
  TESON_TRY(auto candidates, candidates_in(*this, Verify::all));
  std::uint64_t free_at_most = free;
  for (std::size_t i = 1; i < candidates.size(); ++i)
    free_at_most += candidates[i].bytes;
  if (free_at_most < needed) return removed;
  // Counted instead of asked for: some file systems tell of freed room late.
  while (free < needed) {
    const auto worth = [&](std::size_t at) {
      return std::tuple(at == newest_audited(candidates), at == before_skips(candidates, 0),
                        may_be_best(candidates, at, options_.keep_best));
    };
    std::size_t oldest = candidates.size() - 1;
    for (std::size_t at = oldest; at > 0; --at) {
      if (worth(at) < worth(oldest)) oldest = at;
    }
    const Candidate doomed = candidates[oldest];
    candidates.erase(candidates.begin() + static_cast<std::ptrdiff_t>(oldest));
    TESON_TRY_VOID(disk_.discard(doomed.entry.path).map([](bool) {}));
    removed.push_back(doomed.entry.path);
    free += doomed.bytes;
  }
  return removed;
}

Result<std::optional<Entry>> Store::newest_before_skips() const {
  TESON_TRY(const auto candidates, candidates_in(*this));
  const std::size_t found = before_skips(candidates, 0);
  if (candidates.empty() || candidates[found].last_skipped) return std::optional<Entry>();
  return std::optional(candidates[found].entry);
}

Result<std::vector<fs::path>> Store::clean_stale() const {
  std::vector<fs::path> stale;
  std::error_code code;
  for (fs::directory_iterator at(root_, code), end; !code && at != end; at.increment(code)) {
    const std::string name = at->path().filename().string();
    if (name.starts_with(partial_prefix) || name.starts_with(removing_prefix))
      stale.push_back(at->path());
  }
  if (code && code != std::errc::no_such_file_or_directory) {
    return fail_errno("list", root_, code.value());
  }
  std::vector<fs::path> removed;
  for (const auto& path : stale) {
    fs::path doomed = path;
    Fd lock;
    if (path.filename().string().starts_with(partial_prefix)) {
      if (!is_abandoned(path, lock)) continue;
      doomed = removing_name(path);
      TESON_TRY_VOID(disk_.rename(path, doomed));
    }
    TESON_TRY_VOID(remove_tree(disk_, doomed));
    removed.push_back(path);
  }
  return removed;
}

Result<void> Store::remove_abandoned_uploads(Id before) const {
  if (disk_.traits().has_folders) return {};
  TESON_TRY(const auto names, list_folder(root_));
  for (const auto& [name, bytes] : names) {
    const auto id = parse_folder_name(name);
    if (id && *id < before && is_removed(disk_, root_ / name) &&
        is_gone(root_ / name / damaged_manifest_name))
      TESON_TRY_VOID(disk_.remove(root_ / name));
  }
  return {};
}

Result<void> Store::probe() const {
  if (!disk_.traits().has_folders) return {};
  // Under the names that clean_stale knows.
  const auto folder = make_partial(disk_, root_, {});
  if (!folder) return fail(folder.error().in("checkpoint.dir cannot be written"));
  const fs::path aside = removing_name(folder->path);
  // Some mounts rename only empty folders.
  (void)disk_.create(folder->path / manifest_file_name);
  const auto renamed = disk_.rename(folder->path, aside);
  (void)remove_tree(disk_, renamed ? aside : folder->path);
  if (renamed) return {};
  return fail(ErrorKind::invalid,
              fmt::format("checkpoints are published by renaming a folder, which fails in '{}' "
                          "({}). If that is a mounted bucket, set checkpoint.dir to its s3://, "
                          "gs:// or az:// URL; otherwise name a folder on another file system",
                          root_.string(), renamed.error().message));
}

}  // namespace teson::checkpoint

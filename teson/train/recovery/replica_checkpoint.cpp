#include "teson/train/recovery/replica_checkpoint.h"

#include <algorithm>
#include <array>
#include <iterator>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/train/recovery/checkpoint_meta.h"
#include "teson/train/recovery/device_staging.h"
#include "teson/train/recovery/stored_ranges.h"

namespace teson::train {
namespace {

// In a checkpoint, in the order of ShardedState::places_of.
constexpr const char* array_names[] = {"weights", "adam_m", "adam_v"};
constexpr const char* missed_section = "missed_updates";

// What a loan does not cover is added to `staged`, for the caller to copy.
void add_array(const ShardedState& shard, std::size_t array, checkpoint::StateCopy& copy,
               StateLoan* loan, std::vector<StagedRange>& staged) {
  static constexpr std::array<float, flat_alignment> zeros{};
  const std::vector<StoredRange> ranges = stored_ranges(shard);
  std::vector<checkpoint::Piece> pieces;
  std::size_t elements = 0;
  for (const StoredRange& range : ranges) {
    if (pieces.empty() || pieces.back().offset + pieces.back().bytes != range.first * sizeof(float))
      pieces.push_back({range.first * sizeof(float), 0});
    pieces.back().bytes += range.elements * sizeof(float);
    elements += range.elements;
  }
  if (loan != nullptr && !shard.arrays().on_device()) {
    std::vector<std::span<const std::byte>> parts;
    for (const StoredRange& range : ranges) {
      const float* const data = range.source ? shard.places_of(*range.source)[array] : zeros.data();
      parts.push_back(std::as_bytes(std::span(data, range.elements)));
    }
    copy.add(
        {.name = array_names[array], .pieces = pieces, .source = loan->lend(std::move(parts))});
  } else {
    auto* into = reinterpret_cast<float*>(
        copy.add(array_names[array], elements * sizeof(float), pieces).data());
    for (const StoredRange& range : ranges) {
      if (range.source) {
        staged.push_back({{shard.places_of(*range.source)[array], range.elements}, into});
      } else {
        std::fill_n(into, range.elements, 0.0F);
      }
      into += range.elements;
    }
  }
  copy.sections.back().blocked = blocked_matrices(shard);
}

// Stages follow each other in the order of ranks. None knows whether another has missed an update.
void add_missed_updates(const Replica& replica, checkpoint::StateCopy& copy) {
  const ReplicaMesh& mesh = replica.mesh();
  const std::vector<std::int64_t>& missed = replica.state().missed_updates;
  const auto is_positive = [](std::int64_t count) { return count > 0; };
  if (missed.empty() || (mesh.pipeline().size() == 1 && std::ranges::none_of(missed, is_positive)))
    return;
  auto bytes = std::as_bytes(std::span(missed));
  if (mesh.all().rank() != mesh.first_rank(mesh.pipeline().rank(), 0)) bytes = {};
  std::ranges::copy(bytes, copy.add(missed_section, bytes.size()).begin());
}

}  // namespace

checkpoint::Meta checkpoint_meta(const Replica& replica) {
  checkpoint::Meta meta = meta_of(replica.config(), replica.state());
  if (const auto* corpus = replica.samples().corpus()) {
    meta.tokenizer_hash = corpus->tokenizer().fingerprint();
    meta.corpus_hash = corpus->fingerprint();
  }
  for (const auto& entry : replica.engine().whole_layout().entries) {
    meta.parameters.push_back({entry.name, static_cast<std::uint64_t>(entry.offset),
                               static_cast<std::uint64_t>(entry.elements), entry.shape});
  }
  return meta;
}

checkpoint::StateCopy checkpoint_state(const Replica& replica, checkpoint::StateCopy copy,
                                       StateLoan* loan) {
  std::vector<StagedRange> staged;
  for (std::size_t array = 0; array < std::size(array_names); ++array)
    add_array(replica.shard(), array, copy, loan, staged);
  Arrays& arrays = replica.shard().arrays();
  if (loan != nullptr && arrays.on_device()) {
    copy.fill = stage_from_device(arrays, *loan, staged);
  } else {
    for (const auto& [from, to] : staged)
      arrays.read(from.data(), {to, from.size()});
  }
  const auto add_once = [&](const char* section, const auto& values) {
    auto bytes = std::as_bytes(std::span(values));
    if (!replica.group().leads()) bytes = {};
    std::ranges::copy(bytes, copy.add(section, bytes.size()).begin());
  };
  add_once("tokenizer", replica.tokenizer());
  if (const std::string& settings = replica.samples().tokenizer_config(); !settings.empty())
    add_once(data::tokenizer_config_section, settings);
  add_missed_updates(replica, copy);
  return copy;
}

namespace {

Result<void> check_same_model(const Replica& replica, const checkpoint::Reader& checkpoint) {
  const auto& theirs = checkpoint.meta().parameters;
  const auto ours = checkpoint_meta(replica).parameters;
  if (theirs == ours) return {};
  const auto i = static_cast<std::size_t>(std::ranges::mismatch(theirs, ours).in1 - theirs.begin());
  const auto name = [i](const auto& list) { return i < list.size() ? list[i].name : "none"; };
  return fail(ErrorKind::invalid,
              "'{}' is of another model: parameter {} is {} there and {} here, or of "
              "another shape",
              checkpoint.path().string(), i, name(theirs), name(ours));
}

Result<void> read_arrays(Replica& replica, const checkpoint::Reader& checkpoint) {
  const ShardedState& shard = replica.shard();
  const Partition* const partition = shard.partition();
  for (const Shards::Piece& piece : shard.pieces()) {
    for (std::size_t i = 0; i < std::size(array_names); ++i) {
      const auto whole = [&](std::size_t first, std::span<float> into) {
        return checkpoint.read(array_names[i], first * sizeof(float), std::as_writable_bytes(into));
      };
      const auto read = [&](std::size_t first, std::span<float> into) {
        return partition != nullptr ? partition->read(piece.begin + first, into, whole)
                                    : whole(piece.begin + first, into);
      };
      TESON_TRY_VOID(fill(shard.arrays(), {shard.places_of(piece)[i], piece.elements}, read));
    }
  }
  if (checkpoint.section_bytes(missed_section)) {
    const std::size_t first = partition != nullptr ? partition->first_entry() : 0;
    TESON_TRY_VOID(
        checkpoint.read(missed_section, first * sizeof(std::int64_t),
                        std::as_writable_bytes(std::span(replica.state().missed_updates))));
  }
  return replica.store().weights_changed();
}

}  // namespace

Result<void> load_checkpoint(Replica& replica, const checkpoint::Reader& checkpoint) {
  const auto& meta = checkpoint.meta();
  TESON_TRY_VOID(check_same_run(checkpoint, replica.config()));
  TESON_TRY_VOID(check_same_model(replica, checkpoint));
  const auto expected = checkpoint_meta(replica);
  if (meta.tokenizer_hash != expected.tokenizer_hash) {
    return fail(ErrorKind::invalid,
                "'{}' was trained with another tokenizer; give its "
                "corpus, or begin in a new run folder",
                checkpoint.path().string());
  }
  if (!meta.corpus_hash.empty() && meta.corpus_hash != expected.corpus_hash) {
    return fail(ErrorKind::invalid,
                "'{}' was trained on other tokens than '{}' holds: the text has changed "
                "since. Bring back the text, or begin in a new run folder",
                checkpoint.path().string(), replica.samples().corpus()->folder().string());
  }
  TESON_TRY_VOID(read_arrays(replica, checkpoint));
  return read_counters(checkpoint, replica.state());
}

Result<void> begin_with(Replica& replica, const checkpoint::Reader& checkpoint) {
  TESON_TRY_VOID(check_same_model(replica, checkpoint));
  const std::string name = fmt::format("'{}'", checkpoint.path().string());
  TESON_TRY(const auto theirs,
            job::parse_config(checkpoint.meta().config_text, name + ": its configuration"));
  TESON_TRY(const auto rules, update_rules(theirs.optimizer, replica.engine().whole_layout()));
  TESON_TRY(const auto ours,
            update_rules(replica.config().optimizer, replica.engine().whole_layout()));
  for (std::size_t entry = 0; entry < rules.size(); ++entry) {
    if (rules[entry].method == ours[entry].method) continue;
    return fail(ErrorKind::invalid,
                "train.init_optimizer: {} was trained with another optimizer.method, or "
                "others in optimizer.groups",
                name);
  }
  TESON_TRY_VOID(read_arrays(replica, checkpoint));
  TESON_TRY(replica.state().updates, counter_of(checkpoint, "updates"));
  return {};
}

}  // namespace teson::train

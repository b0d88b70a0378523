#include "teson/train/state/sharded_state.h"

#include <algorithm>
#include <numeric>

#include "teson/base/append.h"
#include "teson/base/hash.h"
#include "teson/train/state/routing.h"

namespace teson::train {

ShardedState::ShardedState(const StoreParts& parts, ParameterStore& store, const ReplicaMesh& mesh)
    : parts_(parts),
      mesh_(mesh),
      store_(store),
      pieces_(parts.shards.pieces(parts.group.rank())),
      blocks_(parts.shards.blocks(parts.group.rank())),
      experts_(parts.engine.pass().traits().experts) {
  for (Array* moments : {&adam_m_, &adam_v_}) {
    *moments = arrays().allocate(elements());
    arrays().clear(moments->get(), elements());
  }
  for (const Shards::Piece& piece : pieces_) {
    for (float* const place : places_of(piece))
      training_.arrays.emplace_back(place, piece.elements);
  }
  if (parts.engine.pass().traits().reports_use)
    training_.missed_updates.resize(layout().entries.size());
}

GradientBuffer ShardedState::buffer() const {
  return {arrays(), elements(), training_.missed_updates.size(), routing_elements(experts_)};
}

Shards::Piece ShardedState::piece_of(const FlatEntry& entry) const {
  return parts_.shards.piece(group().rank(), static_cast<std::size_t>(entry.offset),
                             static_cast<std::size_t>(entry.offset + entry.elements));
}

std::span<const FlatBlock> ShardedState::blocks_of(const Shards::Piece& piece) const {
  const auto first_from = [&](std::size_t place) {
    return std::ranges::lower_bound(blocks_, static_cast<std::int64_t>(place), {},
                                    &FlatBlock::begin);
  };
  return {first_from(piece.place), first_from(piece.place + piece.elements)};
}

Result<void> ShardedState::set_weights(const ReadParameter& read) {
  const std::vector<FlatEntry>& entries = parts_.engine.whole_layout().entries;
  const std::size_t first_own = partition() != nullptr ? partition()->first_entry() : 0;
  for (std::size_t i = 0; i < entries.size(); ++i) {
    const ReadFloats whole = std::bind_front(read, std::cref(entries[i]));
    const bool is_here = i >= first_own && i - first_own < layout().entries.size();
    const Shards::Piece own = is_here ? piece_of(layout().entries[i - first_own]) : Shards::Piece();
    if (own.elements == 0) {
      TESON_TRY_VOID(whole(0, {}));
      continue;
    }
    const auto skipped =
        own.begin - static_cast<std::size_t>(layout().entries[i - first_own].offset);
    TESON_TRY_VOID(fill(arrays(), {store_.master(own), own.elements},
                        [&](std::size_t first, std::span<float> into) {
                          if (partition() == nullptr) return whole(skipped + first, into);
                          return partition()->slice_of(i).read(skipped + first, into, whole);
                        }));
  }
  return store_.weights_changed();
}

std::uint64_t ShardedState::digest(bool whole) const {
  const float* const replicated = store_.replicated();
  // A device hashes the blocks of one array fastest together.
  std::array<std::vector<std::span<const float>>, 3> covered;
  std::int64_t number = 0;  // of an own block
  auto piece = pieces_.begin();
  for (const FlatBlock& block : layout().blocks) {
    const auto begin = static_cast<std::size_t>(block.begin);
    const auto size = static_cast<std::size_t>(block.end - block.begin);
    while (piece != pieces_.end() && piece->begin + piece->elements <= begin)
      ++piece;
    if (piece == pieces_.end() || begin < piece->begin) {
      if (replicated != nullptr) covered[0].emplace_back(replicated + begin, size);
    } else if (const auto turn = number++ + training_.step; whole || turn % digest_parts == 0) {
      const std::array<float*, 3> places = places_of(*piece);
      for (std::size_t i = 0; i < places.size(); ++i)
        covered[i].emplace_back(places[i] + (begin - piece->begin), size);
    }
  }
  std::vector<std::uint64_t> digests;
  for (const auto& blocks : covered) {
    digests.resize(digests.size() + blocks.size());
    arrays().digest(blocks, std::span(digests).last(blocks.size()));
  }
  append(digests, training_.missed_updates);
  return hash64(std::as_bytes(std::span(digests)));
}

Result<std::uint64_t> ShardedState::weights_hash(std::uint64_t seed) const {
  std::vector<std::span<const float>> own;
  for (const Shards::Piece& piece : pieces_) {
    for (const FlatBlock& block : blocks_of(piece)) {
      own.emplace_back(store_.master(piece) + (static_cast<std::size_t>(block.begin) - piece.place),
                       static_cast<std::size_t>(block.end - block.begin));
    }
  }
  std::vector<std::uint64_t> digests(own.size());
  arrays().digest(own, digests);
  TESON_TRY(const auto all, gather_by_block(digests));
  return hash64(std::as_bytes(std::span(all)), seed);
}

Result<std::string> ShardedState::weights_sha256(const std::function<void()>& on_progress) const {
  const std::vector<FlatEntry>& entries = parts_.engine.whole_layout().entries;
  std::vector<std::size_t> order(entries.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::sort(order, {},
                    [&](std::size_t i) -> const std::string& { return entries[i].name; });
  Sha256 sha;
  const auto show = [&](std::span<const float> values) {
    sha.update(std::as_bytes(values));
    on_progress();
  };
  for (const std::size_t i : order)
    TESON_TRY_VOID(partition() != nullptr ? visit_whole(i, show) : store_.visit(entries[i], show));
  return sha.finish();
}

// The first shards of the parameter's stage collect their slices, and send them to the leader.
Result<void> ShardedState::visit_whole(std::size_t entry, const ParameterStore::Visit& show) const {
  constexpr std::uint32_t tag = 18;
  const int stage = partition()->stage_of(entry);
  const TensorSlice slice = partition()->slice_of(entry);
  std::vector<std::vector<float>> slices(slice.parts);
  if (stage == mesh_.pipeline().rank()) {
    std::vector<float>& own = slices[slice.part];
    TESON_TRY_VOID(store_.visit(layout().entries[entry - partition()->first_entry()],
                                [&](std::span<const float> values) {
                                  if (group().leads()) append(own, values);
                                }));
    if (!own.empty() && !mesh_.all().leads())
      return mesh_.all().ranks().send(std::as_bytes(std::span(own)), 0, tag).wait();
  }
  if (!mesh_.all().leads()) return {};
  for (std::size_t part = 0; part < slice.parts; ++part) {
    if (!slices[part].empty()) continue;
    slices[part].resize(slice.rows * slice.width);
    const int holder = mesh_.first_rank(stage, 0) + static_cast<int>(part);
    TESON_TRY_VOID(mesh_.all()
                       .ranks()
                       .recv(std::as_writable_bytes(std::span(slices[part])), holder, tag)
                       .wait());
  }
  for (std::size_t row = 0; row < slice.rows; ++row) {
    for (const std::vector<float>& values : slices)
      show(std::span(values).subspan(row * slice.width, slice.width));
  }
  return {};
}

}  // namespace teson::train

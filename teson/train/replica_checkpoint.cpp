// The state of a replica as a checkpoint, and back.
#include <algorithm>
#include <iterator>
#include <string_view>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/hash.h"
#include "teson/job/config_keys.h"
#include "teson/train/replica.h"

namespace teson::train {
namespace {

// In a checkpoint, in the order of Replica::places_of.
constexpr const char* array_names[] = {"weights", "adam_m", "adam_v"};
constexpr const char* missed_section = "missed_updates";

}  // namespace

checkpoint::Meta Replica::checkpoint_meta() const {
  checkpoint::Meta meta;
  meta.step = static_cast<std::uint64_t>(state_.step);
  meta.chain_hash = fmt::format("{:016x}", state_.chain);
  meta.config_text = job::to_toml(config_);
  meta.plan_hash = fmt::format("{:016x}", job::plan_hash(config_));
  if (const auto* corpus = samples_.corpus()) {
    meta.tokenizer_hash = corpus->tokenizer().fingerprint();
    meta.corpus_hash = corpus->fingerprint();
  }
  meta.seed = config_.train.seed;
  meta.counters = {{"tokens", state_.tokens},
                   {"updates", state_.updates},
                   {"skipped_in_a_row", state_.skipped_in_a_row}};
  for (const auto& entry : engine_->layout().entries) {
    meta.parameters.push_back({entry.name, static_cast<std::uint64_t>(entry.offset),
                               static_cast<std::uint64_t>(entry.elements), entry.shape});
  }
  return meta;
}

checkpoint::StateCopy Replica::checkpoint_state(checkpoint::StateCopy copy, bool is_last) const {
  std::vector<checkpoint::Piece> pieces;
  for (const Shards::Piece& piece : pieces_) {
    if (piece.elements > 0)
      pieces.push_back({piece.begin * sizeof(float), piece.elements * sizeof(float)});
  }
  const bool moments_stay = is_last && !arrays_->on_device();
  for (std::size_t i = 0; i < std::size(array_names); ++i) {
    if (moments_stay && i > 0) {
      const std::span moments(i == 1 ? adam_m_.get() : adam_v_.get(), shard_elements());
      copy.add({array_names[i], std::as_bytes(moments), pieces});
      continue;
    }
    const auto bytes = copy.add(array_names[i], shard_elements() * sizeof(float), pieces);
    const std::span into(reinterpret_cast<float*>(bytes.data()), shard_elements());
    for (const Shards::Piece& piece : pieces_)
      arrays_->read(places_of(piece)[i], into.subspan(piece.place, piece.elements));
  }
  const auto add_once = [&](const char* section, const auto& values) {
    auto bytes = std::as_bytes(std::span(values));
    if (!group_.leads()) bytes = {};
    std::ranges::copy(bytes, copy.add(section, bytes.size()).begin());
  };
  add_once("tokenizer", tokenizer_);
  if (const std::string& settings = samples_.tokenizer_config(); !settings.empty())
    add_once(data::tokenizer_config_section, settings);
  if (std::ranges::any_of(state_.missed_updates, [](std::int64_t count) { return count > 0; }))
    add_once(missed_section, state_.missed_updates);
  return copy;
}

namespace {

// A folder of checkpoints may be shared by mistake: the state of another run is never taken.
Result<void> check_same_run(const checkpoint::Reader& checkpoint, const job::Config& config) {
  const std::string name = fmt::format("'{}'", checkpoint.path().string());
  TESON_TRY(const auto theirs,
            job::parse_config(checkpoint.meta().config_text, name + ": its configuration"));
  const auto differences = job::config_difference(theirs, config);
  if (differences.empty()) return {};
  const auto& first = differences.front();
  const std::string rewind =
      job::find_key(first.key)->amendable
          ? fmt::format(", or, if it is from before a rewind, give --rewind {}",
                        checkpoint.meta().step)
          : "";
  return fail(ErrorKind::invalid,
              fmt::format("{} is of another run: {} is {} there and {} here; name another "
                          "checkpoint.dir or another run folder{}",
                          name, first.key, first.left, first.right, rewind));
}

Result<std::int64_t> counter_of(const checkpoint::Reader& checkpoint, const char* name) {
  const auto& counters = checkpoint.meta().counters;
  const auto found = counters.find(name);
  if (found != counters.end()) return found->second;
  return fail(ErrorKind::invalid,
              fmt::format("'{}' has no counter {}", checkpoint.path().string(), name));
}

Result<std::uint64_t> chain_of(const checkpoint::Reader& checkpoint) {
  const std::string& text = checkpoint.meta().chain_hash;
  if (const auto chain = parse_hash(text)) return *chain;
  return fail(ErrorKind::invalid, fmt::format("'{}' has the chain hash '{}', expected 16 digits",
                                              checkpoint.path().string(), text));
}

}  // namespace

Result<void> Replica::check_same_model(const checkpoint::Reader& checkpoint) const {
  const auto& meta = checkpoint.meta();
  const auto expected = checkpoint_meta();
  for (std::size_t i = 0; i < std::max(meta.parameters.size(), expected.parameters.size()); ++i) {
    if (i < meta.parameters.size() && i < expected.parameters.size() &&
        meta.parameters[i] == expected.parameters[i]) {
      continue;
    }
    const auto name = [i](const auto& list) {
      return i < list.size() ? list[i].name : std::string("none");
    };
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "'{}' is of another model: parameter {} is {} there and {} here, or of another shape",
            checkpoint.path().string(), i, name(meta.parameters), name(expected.parameters)));
  }
  return {};
}

Result<void> Replica::read_arrays(const checkpoint::Reader& checkpoint) {
  for (const Shards::Piece& piece : pieces_) {
    for (std::size_t i = 0; i < std::size(array_names); ++i) {
      const HostCopy copy(*arrays_, places_of(piece)[i], piece.elements);
      TESON_TRY_VOID(checkpoint.read(array_names[i], piece.begin * sizeof(float),
                                     std::as_writable_bytes(copy.floats())));
      copy.store();
    }
  }
  if (checkpoint.section_bytes(missed_section)) {
    TESON_TRY_VOID(checkpoint.read(missed_section, 0,
                                   std::as_writable_bytes(std::span(state_.missed_updates))));
  }
  return state_changed();
}

Result<void> Replica::load(const checkpoint::Reader& checkpoint) {
  const auto& meta = checkpoint.meta();
  TESON_TRY_VOID(check_same_run(checkpoint, config_));
  TESON_TRY_VOID(check_same_model(checkpoint));
  const auto expected = checkpoint_meta();
  if (meta.tokenizer_hash != expected.tokenizer_hash) {
    return fail(ErrorKind::invalid, fmt::format("'{}' was trained with another tokenizer; give its "
                                                "corpus, or begin in a new run folder",
                                                checkpoint.path().string()));
  }
  if (!meta.corpus_hash.empty() && meta.corpus_hash != expected.corpus_hash) {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' was trained on other tokens than '{}' holds: the text has changed "
                    "since. Bring back the text, or begin in a new run folder",
                    checkpoint.path().string(), samples_.corpus()->folder().string()));
  }
  TESON_TRY_VOID(read_arrays(checkpoint));
  state_.step = static_cast<std::int64_t>(meta.step);
  TESON_TRY(state_.chain, chain_of(checkpoint));
  TESON_TRY(state_.tokens, counter_of(checkpoint, "tokens"));
  TESON_TRY(state_.updates, counter_of(checkpoint, "updates"));
  TESON_TRY(state_.skipped_in_a_row, counter_of(checkpoint, "skipped_in_a_row"));
  return {};
}

Result<void> Replica::begin_with(const checkpoint::Reader& checkpoint) {
  TESON_TRY_VOID(check_same_model(checkpoint));
  const std::string name = fmt::format("'{}'", checkpoint.path().string());
  TESON_TRY(const auto theirs,
            job::parse_config(checkpoint.meta().config_text, name + ": its configuration"));
  TESON_TRY(const auto numbers, read_groups(theirs.optimizer));
  for (std::size_t block = 0; block < blocks_.size(); ++block) {
    if (numbers[block].method == numbers_[block].method) continue;
    return fail(
        ErrorKind::invalid,
        fmt::format("train.init_optimizer: {} was trained with another optimizer.method, or "
                    "others in optimizer.groups",
                    name));
  }
  TESON_TRY_VOID(read_arrays(checkpoint));
  TESON_TRY(state_.updates, counter_of(checkpoint, "updates"));
  return {};
}

}  // namespace teson::train

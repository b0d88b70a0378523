#include "teson/train/script/script_replica.h"

#include <algorithm>
#include <cstring>
#include <utility>
#include <vector>

#include "teson/base/hash.h"
#include "teson/base/pages.h"
#include "teson/base/random.h"
#include "teson/train/recovery/checkpoint_meta.h"
#include "teson/train/recovery/state_loan.h"
#include "teson/train/step/lane_memory.h"

namespace teson::train {
namespace {

constexpr const char* script_section = "script";
/// The size of each rank's part of that section.
constexpr const char* parts_section = "script_parts";
/// An hour by default, which leaves time for compilation.
constexpr int microbatch_heartbeats_max = 36'000;

}  // namespace

Result<SavedState> ScriptReplica::load(checkpoint::Reader checkpoint) {
  TESON_TRY_VOID(check_same_run(checkpoint, config_));
  TESON_TRY_VOID(read_counters(checkpoint, state_));
  // Workers that have trained up to this step may not have reached its boundary, or may have got
  // other values on the way there. With another chain this one is a learner among them.
  state_.chain = mix({state_.chain});
  const auto reader = std::make_shared<checkpoint::Reader>(std::move(checkpoint));
  std::vector sizes{reader->section_bytes(script_section).value_or(0)};
  if (const auto bytes = reader->section_bytes(parts_section)) {
    sizes.resize(*bytes / sizeof(std::uint64_t));
    TESON_TRY_VOID(reader->read(parts_section, 0, std::as_writable_bytes(std::span(sizes))));
  }
  SavedState parts;
  for (std::uint64_t begin = 0; const std::uint64_t size : sizes) {
    parts.push_back({size, [=](std::uint64_t offset, std::span<std::byte> into) {
                       return reader->read(script_section, begin + offset, into);
                     }});
    begin += size;
  }
  return parts;
}

void ScriptReplica::set_in_script(bool is_in_script) const {
  active_until_ = is_in_script ? Instant::max() : Instant();
  membership_->set_phase(is_in_script ? quorum::Phase::script : quorum::Phase::waiting_for_peers);
  membership_->add_progress();
}

void ScriptReplica::note_activity() const {
  if (now() < active_until_.load()) membership_->add_progress();
}

template <typename Call>
auto ScriptReplica::in_script(const Call& call) const {
  set_in_script(true);
  auto result = call();
  set_in_script(false);
  return result;
}

void ScriptReplica::begin_round(const Round& round) {
  round_ = &round;
  part_digests_.reset();
  whole_digests_.reset();
}

int ScriptReplica::lanes() const {
  return static_cast<int>(std::min<std::ptrdiff_t>(std::ssize(round_->items), config_.batch.lanes));
}

std::size_t ScriptReplica::first_item(int lane) const {
  return static_cast<std::size_t>(lane) * round_->items.size() / static_cast<std::size_t>(lanes());
}

Result<std::string> ScriptReplica::compute(const Item& item) const {
  return in_script([&] {
    const bool waits = round_->kind == Round::Kind::poll;
    membership_->set_phase(waits ? quorum::Phase::waiting_for_calls : quorum::Phase::item);
    const std::chrono::milliseconds heartbeat(config_.cluster.heartbeat_ms);
    if (round_->kind == Round::Kind::step)
      active_until_ = now() + microbatch_heartbeats_max * heartbeat;
    return script_.compute(item);
  });
}

Result<ItemValues> ScriptReplica::compute_wave(int wave, Item first) const {
  ItemValues values;
  first.ranks = ranks_per_lane() * std::min(lanes_per_wave(), lanes() - wave * lanes_per_wave());
  // A shard's sum arrives only in the backward pass, which frees the activations meanwhile.
  if (group_.size() > 1 && !arrays_.on_device())
    clear_pages(std::as_writable_bytes(std::span(first.gradient, round_->elements)));
  const bool has_lane = group_.rank() < first.ranks;
  const int lane = wave * lanes_per_wave() + (has_lane ? place_in_wave() : 0);
  const std::size_t end = first_item(lane + 1);
  for (std::size_t index = first_item(lane); index < end; ++index) {
    Item item = first;
    item.index = index;
    item.is_first = values.empty();
    if (index + 1 < end) item.listener = nullptr;
    TESON_TRY(values[index], compute(item));
  }
  if (!has_lane) values.clear();
  return values;
}

Result<StepMetrics> ScriptReplica::take_gradient(const float* sum, const Values& values) const {
  return in_script([&] { return script_.take_gradient(sum, values); });
}

Result<Claims> ScriptReplica::digests(bool whole) const {
  std::optional<Claims>& known = whole ? whole_digests_ : part_digests_;
  if (!known) {
    TESON_TRY(known, in_script([&] { return script_.digests(whole); }));
  }
  return *known;
}

Result<Claims> ScriptReplica::fingerprint() const {
  return in_script([&] { return script_.fingerprint(); });
}

Result<void> ScriptReplica::save(const Script::Allocate& allocate) const {
  return in_script([&] { return script_.save(allocate); });
}

Result<std::string> ScriptReplica::weights_sha256() const {
  return in_script([&] { return script_.weights_sha256(); });
}

Result<std::uint64_t> ScriptReplica::digest(bool whole) const {
  return digests(whole).map([](const Claims& claims) { return hash64(claims); });
}

// Values may hold timings, so only the gradient counts.
Result<std::uint64_t> ScriptReplica::recompute(int wave, float* gradient, bool distort,
                                               const OnProgress&) const {
  TESON_TRY(const auto values, compute_wave(wave, {.gradient = gradient, .is_audit = true}));
  const Array taken = gradient == nullptr ? lane_memory()->take() : Array();
  if (taken) gradient = taken.get();
  // Each shard of the gradient is a sum over the items of all ranks.
  const bool has_other_input = std::ranges::any_of(
      values, [](const auto& item) { return item.second == unrepeatable_value; });
  TESON_TRY(const auto by_rank, group_.all_gather(std::uint8_t{has_other_input}));
  if (std::ranges::max(by_rank) > 0) return unknown_digest;
  if (distort) buffer().distort(gradient);
  return digest_of(arrays_, {gradient, round_->elements});
}

checkpoint::Meta ScriptReplica::describe_state() const {
  return meta_of(config_, state_);
}

// A script may change its state at any time, so it waits while that is lent. Whoever shards is
// shorter of memory than of that time.
Result<checkpoint::StateCopy> ScriptReplica::copy_state(checkpoint::StateCopy copy,
                                                        StateLoan* loan) const {
  Script::Pieces pieces;
  if (loan != nullptr && group_.size() > 1 && !arrays_.on_device()) {
    TESON_TRY(pieces, in_script([&] { return script_.lend(); }));
  }
  if (loan != nullptr && !pieces.empty()) {
    copy.add({.name = script_section, .bytes = {}, .source = loan->lend(std::move(pieces))});
  } else {
    TESON_TRY_VOID(save([&](std::size_t bytes) { return copy.add(script_section, bytes).data(); }));
  }
  const std::uint64_t size = copy.sections.back().size();
  if (group_.size() > 1)
    std::memcpy(copy.add(parts_section, sizeof size).data(), &size, sizeof size);
  // This rank does not wait for its peers, but they may have to wait for its disk.
  membership_->set_phase(quorum::Phase::checkpointing);
  return copy;
}

}  // namespace teson::train

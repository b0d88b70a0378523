#include "teson/train/script/script_replica.h"

#include <algorithm>
#include <utility>

#include "teson/base/hash.h"
#include "teson/base/random.h"
#include "teson/train/recovery/checkpoint_meta.h"

namespace teson::train {
namespace {

constexpr const char* script_section = "script";

}  // namespace

Result<checkpoint::Source> ScriptReplica::load(checkpoint::Reader checkpoint) {
  TESON_TRY_VOID(check_same_run(checkpoint, config_));
  TESON_TRY_VOID(read_counters(checkpoint, state_));
  // Workers that have trained up to this step may not have reached its boundary, or may have got
  // other values on the way there. With another chain this one is a learner among them.
  state_.chain = mix({state_.chain});
  const auto reader = std::make_shared<checkpoint::Reader>(std::move(checkpoint));
  // It was whole when it was chosen. If it no longer is, the next try will pass over it.
  const auto read = [reader](std::uint64_t offset, std::span<std::byte> into) -> Result<void> {
    const auto done = reader->read(script_section, offset, into);
    return done ? done : fail(ErrorKind::failed, done.error().message);
  };
  return checkpoint::Source{reader->section_bytes(script_section).value_or(0), read};
}

void ScriptReplica::set_in_script(bool is_in_script) const {
  is_in_script_ = is_in_script;
  membership_->set_phase(is_in_script ? quorum::Phase::script : quorum::Phase::waiting_for_peers);
  membership_->add_progress();
}

void ScriptReplica::note_activity() const {
  if (is_in_script_) membership_->add_progress();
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
  return in_script([&] { return script_.compute(item); });
}

Result<Values> ScriptReplica::compute_lane(int lane, Item first) const {
  Values values;
  const std::size_t end = first_item(lane + 1);
  for (std::size_t index = first_item(lane); index < end; ++index) {
    Item item = first;
    item.index = index;
    item.is_first = values.empty();
    if (index + 1 < end) item.listener = nullptr;
    TESON_TRY(values.emplace_back(), compute(item));
  }
  buffer().write_totals({}, first.gradient);
  return values;
}

Result<StepFigures> ScriptReplica::take_gradient(const float* sum, const Values& values) const {
  return in_script([&] { return script_.take_gradient(sum, values); });
}

Result<Claims> ScriptReplica::digests(bool whole) const {
  std::optional<Claims>& known = whole ? whole_digests_ : part_digests_;
  if (!known) {
    TESON_TRY(known, in_script([&] { return script_.digests(whole); }));
  }
  return *known;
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
                                               const std::function<void()>&) const {
  TESON_TRY_VOID(compute_lane(wave, {.gradient = gradient, .is_audit = true}));
  if (distort) buffer().distort(gradient);
  return digest_of(arrays_, {gradient, round_->elements});
}

checkpoint::Meta ScriptReplica::describe_state() const {
  return meta_of(config_, state_);
}

Result<checkpoint::StateCopy> ScriptReplica::copy_state(checkpoint::StateCopy copy,
                                                        StateLoan*) const {
  TESON_TRY_VOID(save([&](std::size_t bytes) { return copy.add(script_section, bytes).data(); }));
  // This rank does not wait for its peers, but they may have to wait for its disk.
  membership_->set_phase(quorum::Phase::checkpointing);
  return copy;
}

}  // namespace teson::train

#include "teson/train/script/holders.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include <fmt/format.h>

#include "teson/base/log.h"
#include "teson/train/recovery/open_column.h"
#include "teson/train/recovery/state_transfer.h"

namespace teson::train {
namespace {

checkpoint::Source source_of(const std::shared_ptr<float[]>& memory, std::uint64_t bytes) {
  return {bytes, [=](std::uint64_t offset, std::span<std::byte> into) -> Result<void> {
            if (offset > bytes || into.size() > bytes - offset)
              return fail(ErrorKind::failed, "the state from the leader is cut short");
            std::memcpy(into.data(), reinterpret_cast<const std::byte*>(memory.get()) + offset,
                        into.size());
            return {};
          }};
}

}  // namespace

Holders::Holders(ScriptReplica& replica, Membership& membership, const TrainerOptions& options,
                 Connect connect_holders)
    : replica_(replica),
      membership_(membership),
      options_(options),
      connect_holders_(std::move(connect_holders)),
      own_joined_at_(replica.state().step) {}

Result<void> Holders::wait_for_epoch() {
  if (stage_ != Stage::between_epochs) return {};
  membership_.set_phase(quorum::Phase::idle);
  TESON_TRY(order_, membership_.wait_start());
  stage_ = Stage::ordered;
  whole_.reset();
  if (!quorum::has_learners(order_.record)) return {};
  whole_ = order_;
  std::erase_if(order_.record.members, [](const auto& member) { return member.learner; });
  order_.rank = quorum::rank_of(order_.record, quorum::instance_of(whole_->record, whole_->rank));
  return {};
}

Result<void> Holders::connect() {
  if (order_.learner) return fail(ErrorKind::failed, "the other workers have gone on without it");
  return open_column(column_, order_, connect_holders_, replica_, membership_);
}

Result<void> Holders::meet() {
  struct Standing {
    std::int64_t joined_at, leads;
  };
  TESON_TRY(const auto all, gather_values(ranks(), Standing{own_joined_at_, leads_ ? 1 : 0}));
  const auto leader = std::ranges::max_element(
      all, {}, [](const Standing& one) { return std::pair(one.leads, -one.joined_at); });
  leader_ = static_cast<int>(leader - all.begin());
  leads_ = leader_ == ranks().rank();
  joined_at_.clear();
  for (const Standing& one : all)
    joined_at_.push_back(one.joined_at);
  stage_ = Stage::connected;
  return {};
}

Result<void> Holders::admit(RoundLog& log) {
  TESON_TRY_VOID(transfer(log));
  return {};
}

Result<checkpoint::Source> Holders::learn(RoundLog& log) {
  TESON_TRY(auto state, transfer(log));
  own_joined_at_ = replica_.state().step;
  TESON_TRY_VOID(membership_.set_level(epoch().epoch, own_joined_at_, replica_.state().chain));
  return state;
}

// Only one holder sends, since a script's state may have timings, which differ.
Result<checkpoint::Source> Holders::transfer(RoundLog& log) {
  // The rest of the epoch's order has been carried out by now.
  const quorum::StartOrder whole = std::exchange(whole_, std::nullopt).value();
  order_ = {.record = whole.record, .rank = whole.rank, .outcome = {}, .learner = whole.learner};
  TESON_TRY_VOID(open_column(column_, order_, options_.connect, replica_, membership_));
  struct Offer {
    std::uint64_t bytes = 0, rounds = 0;
  } own;
  const auto host = host_arrays({});
  TrainingState state = replica_.state();
  std::shared_ptr<float[]> memory;
  const auto allocate = [&](std::size_t bytes) {
    const std::size_t elements = bytes / sizeof(float) + 1;
    memory = host->allocate(elements);
    memory[static_cast<std::ptrdiff_t>(elements) - 1] = 0;
    state.arrays = {{memory.get(), elements}};
    own = {bytes, log.passed()};
    return reinterpret_cast<std::byte*>(memory.get());
  };
  if (leads_) TESON_TRY_VOID(replica_.save(allocate));
  TESON_TRY(const auto offers, gather_values(ranks(), own));
  const auto offer = std::ranges::max_element(offers, {}, &Offer::bytes);
  if (order_.learner) allocate(offer->bytes);
  std::vector<int> learners;
  for (quorum::Member& member : epoch().members) {
    if (std::exchange(member.learner, false))
      learners.push_back(quorum::rank_of(epoch(), member.id.instance));
  }
  if (memory) {
    TESON_TRY_VOID(transfer_state(column_, {static_cast<int>(offer - offers.begin())}, learners,
                                  *host, state, [this] { membership_.add_progress(); }));
  }
  static_cast<StateCounters&>(replica_.state()) = static_cast<const StateCounters&>(state);
  if (order_.learner) log.reset(offer->rounds);
  // To the parts that read it, the epoch begins here.
  epoch().base_step = state.step;
  epoch().verdict = quorum::Verdict::discard;
  order_.learner = false;
  return source_of(memory, offer->bytes);
}

Result<void> Holders::leave(const Error& error) {
  stage_ = Stage::between_epochs;
  close_column(column_, replica_, membership_);
  if (!is_interruption(error.kind)) return Failure(error);
  log_info("script", "left epoch {}: {}", quorum::epoch_text(epoch().epoch), error.message);
  return {};
}

}  // namespace teson::train

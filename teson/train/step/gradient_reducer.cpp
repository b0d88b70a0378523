#include "teson/train/step/gradient_reducer.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/plan/device_buffers.h"
#include "teson/quorum/deal.h"
#include "teson/train/parallel/all_reduce.h"

namespace teson::train {

GradientReducer::GradientReducer(const Replica& replica, Membership& membership)
    : replica_(replica),
      membership_(membership),
      elements_(replica.shard().buffer().elements()),
      tile_digests_((elements_ + tile_elements - 1) / tile_elements) {}

bool GradientReducer::is_final(const quorum::EpochRecord& epoch) const {
  const auto finals = quorum::finals_by_member(epoch, step(), tile_digests_.size());
  for (std::size_t tile = 0; tile < tile_digests_.size(); ++tile) {
    if (std::ranges::none_of(finals, [tile](const auto& of) { return of[tile] != 0; }))
      return false;
  }
  return true;
}

Result<void> GradientReducer::reduce(const Column& column, const quorum::EpochRecord& epoch,
                                     const LaneGradients& gradients) {
  Held held = is_final(epoch) ? Held(epoch.members.size()) : quorum::nodes_by_member(epoch, step());
  const auto& own_nodes = held[static_cast<std::size_t>(column.communicator->rank())];
  TESON_CHECK(own_nodes.empty() || gradients.nodes() == own_nodes);
  const auto own = own_nodes.empty() ? std::vector<float*>() : gradients.parts();
  return attempt([&] {
    const bool is_here = held.size() == 1 && own.size() == 1;
    if (!is_here && !buffer_) buffer_ = replica_.arrays().allocate(elements_);
    sum_ = is_here ? own.front() : buffer_.get();
    return replica_.arrays().on_device() ? on_device(column, std::move(held), own)
                                         : on_host(column, epoch, std::move(held), own);
  });
}

Result<void> GradientReducer::on_host(const Column& column, const quorum::EpochRecord& epoch,
                                      Held held, const std::vector<float*>& own) {
  comm::ReduceParts parts{.elements = elements_,
                          .tile_elements = tile_elements,
                          .lanes = replica_.waves(),
                          .held = std::move(held),
                          .own_parts = {own.begin(), own.end()},
                          .finals = quorum::finals_by_member(epoch, step(), tile_digests_.size()),
                          .out = sum_,
                          .tile_digests = tile_digests_.data()};
  parts.on_final = [this, number = epoch.epoch](std::size_t tile) {
    // Only tiles of buffer_ can be given to others in a later epoch. A refusal means that the epoch
    // is over, and the reduction is about to be aborted.
    if (sum_ == buffer_.get()) (void)membership_.hold_final(number, tile);
    membership_.add_progress();
  };
  TESON_TRY_VOID(column.communicator->reduce_parts(std::move(parts)).wait());
  digest_ = hash64(std::as_bytes(std::span(tile_digests_)));
  return {};
}

Result<void> GradientReducer::on_device(const Column& column, Held held,
                                        const std::vector<float*>& own) {
  Arrays& arrays = replica_.arrays();
  if (sum_ == buffer_.get()) {
    const auto scratch_elements =
        static_cast<std::size_t>(plan::receive_elements(replica_.engine().layout().elements));
    if (!scratch_) scratch_ = arrays.allocate(scratch_elements);
    TESON_TRY_VOID(all_reduce(column, arrays,
                              {.lanes = replica_.waves(),
                               .held = std::move(held),
                               .parts = own,
                               .sum = {sum_, elements_},
                               .scratch = {scratch_.get(), scratch_elements},
                               .on_progress = [this] { membership_.add_progress(); }}));
  }
  digest_ = digest_of(arrays, {sum_, elements_});
  return {};
}

}  // namespace teson::train

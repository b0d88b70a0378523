#include "teson/train/step/gradient_reducer.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/plan/device_buffers.h"
#include "teson/quorum/deal.h"
#include "teson/train/parallel/all_reduce.h"
#include "teson/train/parallel/host_all_reduce.h"

namespace teson::train {

GradientReducer::GradientReducer(const Participant& replica, Membership& membership,
                                 const Options& options)
    : replica_(replica),
      membership_(membership),
      options_(options),
      tile_elements_(std::clamp(std::bit_floor(options_.elements / tiles_min),
                                static_cast<std::size_t>(flat_alignment), tile_elements_max)),
      tile_digests_(ceil_div(options_.elements, tile_elements_)) {}

bool GradientReducer::is_final(const quorum::EpochRecord& epoch) const {
  const auto finals = quorum::finals_by_member(epoch, step(), tile_digests_.size());
  for (std::size_t tile = 0; tile < tile_digests_.size(); ++tile) {
    if (std::ranges::none_of(finals, [tile](const auto& of) { return of[tile] != 0; }))
      return false;
  }
  return true;
}

bool GradientReducer::can_overlap(const Column& column, const quorum::EpochRecord& epoch) const {
  if (column.communicator->size() == 1) return false;
  if (!replica_.arrays().on_device()) return true;
  // An abort can hang beside a second NCCL communicator at work (nccl#1013), which shards would
  // need. The first all-reduce of an epoch loads the kernels, one at a time.
  return replica_.group().size() == 1 && column.transport->is_asynchronous() &&
         reduced_in_ == epoch.epoch;
}

Result<GradientListener*> GradientReducer::overlap(const Column& column,
                                                   const quorum::EpochRecord& epoch,
                                                   LaneGradients& gradients, int wave) {
  if (!can_overlap(column, epoch)) return nullptr;
  return attempt([&]() -> Result<GradientListener*> {
    if (!stream_) stream_ = replica_.arrays().open_side_stream();
    is_computing_ = true;
    float* const place = options_.overlaps_in_place ? gradients.open_lane() : nullptr;
    start(column, epoch, quorum::nodes_by_member(epoch, step()), gradients.parts_after(wave),
          place);
    overlapped_in_ = epoch.epoch;
    return &wave_.emplace(gradients, wave, *reduction_);
  });
}

Result<void> GradientReducer::reduce(const Column& column, const quorum::EpochRecord& epoch,
                                     const LaneGradients& gradients) {
  Held held = is_final(epoch) ? Held(epoch.members.size()) : quorum::nodes_by_member(epoch, step());
  const auto& own_nodes = held[static_cast<std::size_t>(column.communicator->rank())];
  TESON_CHECK(own_nodes.empty() || gradients.nodes() == own_nodes);
  const auto own = own_nodes.empty() ? std::vector<float*>() : gradients.parts();
  is_computing_ = false;
  return attempt([&]() -> Result<void> {
    if (std::exchange(overlapped_in_, std::nullopt) != epoch.epoch)
      start(column, epoch, std::move(held), own);
    if (reduction_) TESON_TRY_VOID(reduction_->finish());
    digest_ = replica_.arrays().on_device()
                  ? digest_of(replica_.arrays(), {sum_, options_.elements})
                  : hash64(std::as_bytes(std::span(tile_digests_)));
    reduced_in_ = epoch.epoch;
    return {};
  });
}

Result<void> GradientReducer::reduce_in_place(const Column& column,
                                              const quorum::EpochRecord& epoch,
                                              LaneGradients& gradients) {
  Held held = quorum::nodes_by_member(epoch, step());
  TESON_CHECK(gradients.nodes() == held[static_cast<std::size_t>(column.communicator->rank())]);
  const std::vector<float*> own = gradients.parts();
  const std::vector<bool> offloaded = gradients.offloaded();
  return attempt([&]() -> Result<void> {
    if (own.empty()) {
      are_lanes_lost_ = true;
      gradients.begin_lane();
      sum_ = gradients.open_lane();
      gradients.finish_lane(0);
    } else {
      sum_ = *(own.begin() + (std::ranges::find(offloaded, false) - offloaded.begin()));
    }
    reduction_ = on_device(column, epoch, std::move(held), own, offloaded);
    if (reduction_) TESON_TRY_VOID(reduction_->finish());
    digest_ = digest_of(replica_.arrays(), {sum_, options_.elements});
    reduced_in_ = epoch.epoch;
    return {};
  });
}

void GradientReducer::start(const Column& column, const quorum::EpochRecord& epoch, Held held,
                            const std::vector<float*>& own, float* place) {
  if (held.size() == 1 && own.size() == 1) place = own.front();
  if (place == nullptr && !buffer_) buffer_ = replica_.arrays().allocate(options_.elements);
  sum_ = place != nullptr ? place : buffer_.get();
  reduction_ = replica_.arrays().on_device() ? on_device(column, epoch, std::move(held), own)
                                             : on_host(column, epoch, std::move(held), own);
}

std::unique_ptr<Reduction> GradientReducer::on_host(const Column& column,
                                                    const quorum::EpochRecord& epoch, Held held,
                                                    const std::vector<float*>& own) {
  comm::ReduceParts parts{.elements = options_.elements,
                          .tile_elements = tile_elements_,
                          .lanes = epoch.lanes_total,
                          .held = std::move(held),
                          .own_parts = {own.begin(), own.end()},
                          .finals = quorum::finals_by_member(epoch, step(), tile_digests_.size()),
                          .out = sum_,
                          .tile_digests = tile_digests_.data()};
  parts.on_final = [this, number = epoch.epoch](std::size_t tile) {
    // Only tiles of buffer_ can be given to others in a later epoch. A refusal means that the epoch
    // is over, and the reduction is about to be aborted.
    if (options_.keeps_tiles && sum_ == buffer_.get()) (void)membership_.hold_final(number, tile);
    // The hang timeout is learned from the pauses of a pass, which tiles would cut short.
    if (!is_computing_) membership_.add_progress();
  };
  return std::make_unique<HostAllReduce>(*column.communicator, std::move(parts), options_.late);
}

std::unique_ptr<Reduction> GradientReducer::on_device(const Column& column,
                                                      const quorum::EpochRecord& epoch, Held held,
                                                      const std::vector<float*>& own,
                                                      std::vector<bool> offloaded) {
  if (held.size() == 1 && own.size() == 1) return nullptr;
  const auto scratch_elements =
      static_cast<std::size_t>(plan::receive_elements(options_.model_elements));
  if (!scratch_) scratch_ = replica_.arrays().allocate(scratch_elements);
  AllReduce job{.lanes = epoch.lanes_total,
                .held = std::move(held),
                .parts = own,
                .sum = {sum_, options_.elements},
                .scratch = {scratch_.get(), scratch_elements},
                .late = options_.late,
                .on_progress = [this] { membership_.add_progress(); },
                .on_waiting = [this](bool is_waiting) { set_waiting(is_waiting); },
                .offloaded = std::move(offloaded)};
  if (sum_ != buffer_.get()) job.on_met = [this] { are_lanes_lost_ = true; };
  if (column.transport) job.hosts = column.transport->hosts();
  return std::make_unique<DeviceAllReduce>(column, replica_.arrays(), std::move(job),
                                           stream_.get());
}

// A pass that waits for a peer is neither hung nor a straggler.
void GradientReducer::set_waiting(bool is_waiting) {
  membership_.set_phase(is_waiting ? quorum::Phase::waiting_for_peers : options_.pass_phase);
  if (is_waiting) {
    waiting_since_ = now();
  } else {
    waited_ += now() - waiting_since_;
  }
}

}  // namespace teson::train

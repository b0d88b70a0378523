#include "teson/train/recovery/catch_up_schedule.h"

#include <algorithm>
#include <utility>

namespace teson::train {

CatchUpSchedule::CatchUpSchedule(const std::vector<std::size_t>& gradient_bytes) {
  for (const std::size_t bytes : gradient_bytes) {
    missing_.push_back(slices_.size());
    slices_.push_back({.bytes = bytes});
    total_bytes_ += bytes;
  }
}

void CatchUpSchedule::on_step(std::uint64_t donor, std::int64_t step, bool is_last, Instant at) {
  heard_at_ = at;
  if (step > newest_step_) {
    if (newest_step_ >= 0 && !is_last && advice_ == Advice::follow) judge(step);
    newest_step_ = step;
  }
  Source& source = sources_[donor];
  source.step = step;
  source.due.clear();
  for (std::size_t slice = 0; slice < slices_.size(); ++slice) {
    const Place& place = slices_[slice];
    if (place.donor != donor || place.is_requested) continue;
    if (place.step == step - 1) {
      source.due.push_back(slice);
    } else {
      forget(slice);
    }
  }
}

void CatchUpSchedule::judge(std::int64_t step) {
  if (is_level(step - 1)) {
    advice_ = Advice::enter;
    return;
  }
  const std::size_t bytes = bytes_at(step - 1);
  const double gain = static_cast<double>(bytes) - static_cast<double>(best_bytes_);
  best_bytes_ = std::max(best_bytes_, bytes);
  idle_steps_ = gain < gain_min * static_cast<double>(total_bytes_) ? idle_steps_ + 1 : 0;
  if (idle_steps_ >= idle_steps_max) advice_ = Advice::stalled;
}

std::optional<std::size_t> CatchUpSchedule::next_request(std::uint64_t donor, bool is_urgent) {
  const auto found = sources_.find(donor);
  if (found == sources_.end()) return std::nullopt;
  Source& source = found->second;
  const bool is_gradient = !source.due.empty();
  std::deque<std::size_t>& queue = is_gradient ? source.due : missing_;
  const bool has_room = source.requested_bytes < window_bytes || (is_gradient && is_urgent);
  if (queue.empty() || !has_room) return std::nullopt;
  const std::size_t slice = queue.front();
  queue.pop_front();
  Place& place = slices_[slice];
  place.donor = donor;
  place.is_requested = true;
  source.requests.push_back({slice, (is_gradient ? 1 : 3) * place.bytes});
  source.requested_bytes += source.requests.back().bytes;
  return slice;
}

bool CatchUpSchedule::on_answer(std::uint64_t donor, std::size_t slice, bool is_gradient,
                                Instant at) {
  const auto found = sources_.find(donor);
  if (found == sources_.end()) return false;
  Source& source = found->second;
  if (source.requests.empty() || source.requests.front().slice != slice) return false;
  Place& place = slices_[slice];
  if (is_gradient && (place.step < 0 || place.step != source.step - 1)) return false;
  source.requested_bytes -= source.requests.front().bytes;
  source.requests.pop_front();
  place.is_requested = false;
  place.step = source.step;
  // A donor is silent during its all-reduce, and then announces a step: so that time is left out.
  receiving_ += at - std::exchange(heard_at_, at);
  received_bytes_ += (is_gradient ? 1 : 3) * place.bytes;
  return true;
}

void CatchUpSchedule::on_lost(std::uint64_t donor) {
  if (sources_.erase(donor) == 0) return;
  // What is fetched again is a gain, too.
  if (std::ranges::count(slices_, donor, &Place::donor) > 0) best_bytes_ = 0;
  for (std::size_t slice = 0; slice < slices_.size(); ++slice) {
    if (slices_[slice].donor == donor) forget(slice);
  }
}

void CatchUpSchedule::forget(std::size_t slice) {
  slices_[slice] = {.bytes = slices_[slice].bytes};
  missing_.push_back(slice);
}

bool CatchUpSchedule::is_level(std::int64_t step) const {
  return std::ranges::all_of(slices_, [step](const Place& place) { return place.step == step; });
}

std::size_t CatchUpSchedule::bytes_at(std::int64_t step) const {
  std::size_t bytes = 0;
  for (const Place& place : slices_)
    bytes += place.step >= 0 && place.step == step ? place.bytes : 0;
  return bytes;
}

std::size_t CatchUpSchedule::missing_bytes(std::int64_t step) const {
  const std::size_t behind = bytes_at(step - 1);
  return behind + 3 * (total_bytes_ - behind - bytes_at(step));
}

double CatchUpSchedule::bandwidth() const {
  if (receiving_ <= Duration{}) return 0;
  return static_cast<double>(received_bytes_) / to_seconds(receiving_);
}

}  // namespace teson::train

#include "teson/worker/spike_watch.h"

#include <algorithm>
#include <iterator>
#include <mutex>
#include <vector>

#include "teson/checkpoint/names.h"
#include "teson/job/record_totals.h"
#include "teson/job/records.h"

namespace teson::worker {

void SpikeWatch::add(const job::StepRecord& step) {
  const std::lock_guard lock(mutex_);
  if (std::exchange(last_step_, step.step) != step.step - 1) {
    detector_ = {};
    spikes_.erase(spikes_.lower_bound(step.step), spikes_.end());
    unseen_until_ = step.step + static_cast<std::int64_t>(job::SpikeDetector::window);
  }
  if (detector_.add(step)) spikes_.insert(step.step);
}

void SpikeWatch::annotate(checkpoint::Meta& meta) {
  const auto step = static_cast<std::int64_t>(meta.step);
  std::unique_lock lock(mutex_);
  if (std::exchange(annotated_, step) < unseen_until_ || last_step_ < step) {
    lock.unlock();
    const std::int64_t recorded = latest_on_record(step);
    lock.lock();
    spikes_.insert(recorded);
  }
  // Training has gone on meanwhile.
  const std::int64_t latest = *std::prev(spikes_.upper_bound(step));
  if (latest > 0) meta.counters[checkpoint::spike_step_counter] = latest;
}

// A checkpoint is written whether or not these can be read.
std::int64_t SpikeWatch::latest_on_record(std::int64_t step) const {
  constexpr std::uint64_t tail_bytes = 4 << 20;  // about 15,000 steps
  std::error_code code;
  const std::uint64_t size = std::filesystem::file_size(metrics_, code);
  std::uint64_t offset = code ? 0 : size - std::min(size, tail_bytes);
  std::vector<job::StepRecord> steps;
  (void)job::read_new_lines(metrics_, offset, [&](std::string_view line) -> Result<void> {
    const auto record = job::parse_step_record(line);
    if (!record || record->step > step) return {};
    while (!steps.empty() && steps.back().step >= record->step)  // after a rollback
      steps.pop_back();
    steps.push_back(*record);
    return {};
  });
  const auto spikes = job::find_spikes(steps);
  const auto newest = store_.newest_complete({}, checkpoint::Verify::sizes);
  const std::int64_t noted =
      newest && newest->checkpoint ? checkpoint::spike_step(newest->checkpoint->meta()) : 0;
  return std::max(spikes.empty() ? 0 : spikes.back().step, noted <= step ? noted : 0);
}

}  // namespace teson::worker

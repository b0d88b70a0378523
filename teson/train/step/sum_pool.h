#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <vector>

#include "teson/plan/sum_placement.h"
#include "teson/train/step/lane_memory.h"

namespace teson::train {

/// The trainer's gradient buffers on a device. They are kept from step to step, so that the
/// device's allocator cannot split them. It outlives the arrays that it returns. One thread.
class SumPool final : public LaneMemory {
 public:
  /// `on_progress` is called again and again during a copy to the host.
  SumPool(Arrays& arrays, std::size_t elements, std::function<void()> on_progress);

  /// Until it is placed, the pool has room for one buffer.
  void place(const plan::SumPlacement& placement) { placement_ = placement; }
  bool is_placed() const { return placement_.has_value(); }
  plan::SumPlacement placement() const { return placement_.value_or(plan::SumPlacement()); }

  bool is_allocated_by_pass() const override { return false; }
  Array take() override {
    return device_.lend([this] { return arrays_.allocate(elements_); });
  }
  Array offload_if_full(float* buffer) override;
  /// Releases all buffers. None may be in use.
  void free();

 private:
  struct Buffers {
    std::vector<Array> all;
    std::vector<float*> unused;

    std::ptrdiff_t in_use() const { return std::ssize(all) - std::ssize(unused); }
    Array lend(const std::function<Array()>& allocate);
  };
  Array take_on_host();

  Arrays& arrays_;
  std::size_t elements_;
  std::function<void()> on_progress_;
  std::optional<plan::SumPlacement> placement_;
  Buffers device_, pinned_;
};

}  // namespace teson::train

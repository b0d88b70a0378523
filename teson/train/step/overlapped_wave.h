#pragma once

#include <cstddef>
#include <map>

#include "teson/train/gradient_listener.h"
#include "teson/train/parallel/reduction.h"
#include "teson/train/step/lane_gradients.h"

namespace teson::train {

/// Feeds the all-reduce from the backward pass of a replica's last wave. Once the reduction's next
/// segment is final, this merges it with the sums of the earlier waves and releases it.
class OverlappedWave final : public GradientListener {
 public:
  /// The open lane of `gradients` is `wave`. Both references outlive the pass.
  OverlappedWave(LaneGradients& gradients, int wave, Reduction& reduction)
      : gradients_(gradients),
        wave_(wave),
        reduction_(reduction),
        final_from_(reduction.cuts().front()) {}

  void on_final(std::size_t begin, std::size_t end) override;
  void on_queued() override { reduction_.drain(); }

 private:
  LaneGradients& gradients_;
  int wave_;
  Reduction& reduction_;
  std::size_t final_from_;                    ///< all is final from here to the first cut
  std::map<std::size_t, std::size_t> ahead_;  ///< final ranges below that: begin by end
  std::size_t released_ = 0;                  ///< segments
};

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "teson/base/clock.h"

namespace teson::train {

/// Decides what a follower asks of which donor, and when it should enter the job. A pure state
/// machine. Donors are named by their instances, and slices by their indices.
///
/// A slice belongs to the donor that sent it, which then keeps its gradient for one step. Gradients
/// go first, and the rest of the link carries new slices. With a link that carries C gradients a
/// step, the fraction f of slices that are up to date grows by (C - f) / 3 a step, so it reaches 1
/// only if C > 1.
class CatchUpSchedule {
 public:
  enum class Advice : std::uint8_t {
    follow,
    enter,    ///< a step has just ended, and only its gradient is missing
    stalled,  ///< more steps would not help: the others have to wait for the rest
  };

  /// Requests to one donor stop when so many bytes are on their way.
  static constexpr std::size_t window_bytes = std::size_t{4} << 20;
  /// So many steps in a row that each gain less than `gain_min` of the state are a stall.
  static constexpr int idle_steps_max = 3;
  static constexpr double gain_min = 0.02;

  explicit CatchUpSchedule(const std::vector<std::size_t>& gradient_bytes);

  /// The donor has finished `step`. `is_last`: nobody will enter after it.
  void on_step(std::uint64_t donor, std::int64_t step, bool is_last, Instant at);
  /// The next slice to request. `is_urgent` lifts the window for gradients.
  std::optional<std::size_t> next_request(std::uint64_t donor, bool is_urgent);
  /// Returns false, and changes nothing, unless this is an answer that the donor owes.
  bool on_answer(std::uint64_t donor, std::size_t slice, bool is_gradient, Instant at);
  /// Its slices are fetched again from others.
  void on_lost(std::uint64_t donor);

  /// Once it is not `follow`, it stays.
  Advice advice() const { return advice_; }
  std::int64_t newest_step() const { return newest_step_; }
  bool is_level(std::int64_t step) const;
  /// What has to be received to be level at `step`.
  std::size_t missing_bytes(std::int64_t step) const;
  std::size_t state_bytes() const { return 3 * total_bytes_; }
  /// In bytes a second, while answers were due; 0 if there were none.
  double bandwidth() const;

 private:
  struct Place {
    std::size_t bytes = 0;    ///< of its gradient
    std::uint64_t donor = 0;  ///< 0: none, and so missing
    std::int64_t step = -1;   ///< of the copy here
    bool is_requested = false;
  };
  struct Request {
    std::size_t slice = 0;
    std::size_t bytes = 0;
  };
  struct Source {
    std::int64_t step = -1;
    std::deque<std::size_t> due;  ///< its slices that are one step behind
    std::deque<Request> requests;
    std::size_t requested_bytes = 0;
  };

  void judge(std::int64_t step);
  void forget(std::size_t slice);
  std::size_t bytes_at(std::int64_t step) const;

  std::vector<Place> slices_;
  std::size_t total_bytes_ = 0;
  std::deque<std::size_t> missing_;
  std::map<std::uint64_t, Source> sources_;
  std::int64_t newest_step_ = -1;

  Advice advice_ = Advice::follow;
  std::size_t best_bytes_ = 0;  ///< that were up to date at the end of a step
  int idle_steps_ = 0;

  Instant heard_at_{};
  Duration receiving_{};
  std::size_t received_bytes_ = 0;
};

}  // namespace teson::train

#pragma once

#include <chrono>
#include <filesystem>
#include <map>
#include <string>
#include <utility>

#include "teson/base/clock.h"

namespace teson::torchrun {

/// Lets the launchers of a job choose another controller if node 0 never comes. Each launcher that
/// waits keeps renaming a file in a shared folder, as the holder of a Lease does. A launcher that
/// sees enough others do so claims the run by making a folder, which only one caller can do.
/// Launchers that share no folder never see each other, and so go on waiting for node 0.
class WaitingRoom {
 public:
  /// How long a launcher waits before it enters, and how long a claim keeps others from claiming.
  static constexpr Duration patience = std::chrono::seconds(30);

  /// `nodes_min`: how many launchers the job needs.
  WaitingRoom(std::filesystem::path folder, int nodes_min);
  ~WaitingRoom();
  WaitingRoom(const WaitingRoom&) = delete;
  WaitingRoom& operator=(const WaitingRoom&) = delete;

  /// To be called about once a second while no controller is known. Returns whether this launcher
  /// has claimed the run.
  bool wait();
  /// For node 0: returns false while another launcher may be about to begin the run.
  bool admits_first_node();
  /// The run has a controller, so the room is removed.
  void close();

 private:
  struct Waiter {
    std::string file;
    Instant alive_until{};
  };
  void renew();
  int count_living();
  bool claim();

  const std::filesystem::path folder_;
  const int nodes_min_;
  const Instant began_ = now();
  std::filesystem::path file_;
  int renewals_ = 0;
  Instant renewed_{};
  std::map<std::string, Waiter> waiters_;  ///< by the stem of their files
  int claims_ = 0;                         ///< of other launchers
  Instant may_claim_at_{};
};

}  // namespace teson::torchrun

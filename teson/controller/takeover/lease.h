#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/job/run_folder.h"

// A run's controller is whoever holds its lease: the only file in RUN/lease. The holder renames it
// every second. A successor renames it too, from the name that it has seen stand still. A file
// server performs only one of two such renames, so this needs neither locks, which a frozen node
// never releases, nor clocks that agree.
namespace teson::controller {

/// Keeps a lease on a thread of its own. If it finds the lease taken, it ends the process at once,
/// so that nothing more is written.
class Lease {
 public:
  /// For whoever has just got the run's lock: nobody may take over from an earlier holder now.
  static void revoke(const job::RunPaths& paths);
  /// `text` is for a successor to read. `is_successor`: the holder is not where the agents expect
  /// their controller, so they must go by the run's folder.
  static Result<std::filesystem::path> create(const job::RunPaths& paths, const std::string& text,
                                              bool is_successor = false);

  /// `file` comes from `create` or from LeaseWatch::claim.
  explicit Lease(std::filesystem::path file);
  /// Confirms and removes it: a controller that ends in order has no successor.
  ~Lease();
  Lease(const Lease&) = delete;
  Lease& operator=(const Lease&) = delete;

  /// Returns only if nobody else can have the lease. Only an agent that has lost this controller
  /// claims it, so this waits for a recent renewal only after a pause between two calls, or if a
  /// host was lost not long ago. Otherwise the job goes on while the storage stalls. One thread.
  void confirm(std::optional<Instant> host_lost_at = std::nullopt);

 private:
  void renew();

  Mutex mutex_;
  Condition changed_;
  bool has_ended_ = false;
  std::filesystem::path file_;
  std::uint64_t renewals_ = 0;
  Instant renewed_{};  ///< when the last finished renewal began
  Instant confirmed_{};
  Thread thread_;
};

/// Follows the lease of a run from another process. One thread.
class LeaseWatch {
 public:
  static constexpr Duration expiry = std::chrono::seconds(15);
  /// An agent may claim the lease for this long after it has last served a controller.
  static constexpr Duration claim_window = std::chrono::minutes(10);

  explicit LeaseWatch(const job::RunPaths& paths);

  /// To be called about once a second.
  void look();
  /// Whether it has seen a renewal. Otherwise the lease may have been left long ago.
  bool has_seen_holder() const { return has_seen_holder_; }
  bool is_held() const { return has_seen_holder_ && now() < changed_ + expiry; }
  bool is_of_successor() const;
  /// Takes a lease that has expired. Of several callers, one gets it.
  std::optional<std::filesystem::path> claim();

 private:
  std::filesystem::path folder_;
  std::filesystem::path file_;
  Instant changed_{};
  Instant looked_{};
  bool has_seen_holder_ = false;
};

}  // namespace teson::controller

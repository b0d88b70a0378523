#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/random.h"
#include "teson/job/reports.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/sim/cluster.h"

namespace teson::simulation {

/// A job of `teson torchrun`, with the real controller and host agents. Each node is a model of
/// python/teson/torchrun with one rank. Each fault must be blamed on the rank or host that it hit,
/// whoever reports first. The public functions are those of JobScenario.
class TorchrunJob {
 public:
  /// With `timed_nodes`, the job has that many nodes, a call takes 50 ms on average, and one rank
  /// is killed. `traffic` then gives the time from that kill until all ranks are started again.
  TorchrunJob(sim::Scheduler& scheduler, std::uint64_t seed, const std::filesystem::path& folder,
              int timed_nodes = 0);

  void run();
  const std::vector<std::string>& faults() const { return faults_; }
  std::string summary() const;
  std::string traffic() const;
  const std::string& story() const { return story_; }

 private:
  class Node;
  enum class Strike : std::uint8_t {
    kill,
    torn_save,
    raise,
    sleep,
    stop,
    lose_host,
    evaluate,
    deadlock,
    cut_link
  };
  /// What the ranks of an attempt share, in place of a network.
  struct Attempt {
    std::vector<std::int64_t> issued;  ///< collectives, by rank
    Strike strike{};
    int target = 0;
    std::int64_t step = 0;               ///< of the strike
    Instant breaks_at = Instant::max();  ///< from then on, collectives fail
    bool hangs_at_start = false;
    std::int64_t blocked = 0;  ///< the number of a collective that never ends
  };

  void run_controller();
  void run_agent();
  Attempt draw_attempt(int world_size);
  void check_blame();
  void check_events();

  sim::Scheduler& scheduler_;
  CounterRandom random_;
  const job::RunPaths paths_;
  const bool is_timed_;
  const std::int64_t last_step_ = is_timed_ ? 7 : 40;
  const int nodes_, nodes_min_, spares_;
  const bool starts_over_;  ///< the script ignores its checkpoints
  const bool takes_snapshots_;
  const bool hangs_at_start_;  ///< in its first attempt, under --hang-timeout
  std::optional<sim::Cluster> cluster_;
  std::map<int, Instant> boots_;  ///< by host, while it is down
  std::optional<int> doomed_host_;
  std::optional<int> cut_host_;  ///< whose link fails until the next attempt
  std::set<std::string> faulty_hosts_;
  std::map<std::uint64_t, Attempt> attempts_;
  std::set<std::int64_t> checkpoints_;                            ///< that are whole
  std::map<std::string, std::map<int, std::int64_t>> snapshots_;  ///< each stored part's step
  std::int64_t furthest_step_ = 0;
  bool has_started_over_ = false;
  Instant failed_at_ = Instant::max();       ///< the first failure of a rank
  Instant started_at_{};                     ///< the latest start of a rank
  std::vector<int> sizes_;                   ///< of the attempts
  std::vector<std::string> causes_;          ///< a part of what each failure must be called
  std::map<Instant, std::string> suspects_;  ///< how each stall's warning must end
  std::optional<job::RunEnd> end_;
  job::Summary summary_;
  std::vector<std::string> faults_;
  std::string story_;
};

}  // namespace teson::simulation

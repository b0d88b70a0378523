#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/cuda/nccl_api.h"
#include "teson/job/config.h"
#include "teson/train/arrays.h"
#include "teson/train/backend.h"

namespace teson::simulation {

struct Expected;

/// An NCCL whose calls block while they connect, as RCCL 2.27's do: for 0.1 to 30 s, and for ever
/// if a rank is missing. Workers connect to it with the real transport. It carries no data, which
/// stay in host memory. There is at most one in a simulation.
class BlockingFabric {
 public:
  static bool is_in(std::uint64_t seed);

  explicit BlockingFabric(std::uint64_t seed);
  BlockingFabric(const BlockingFabric&) = delete;

  /// No call takes longer, once all ranks are there.
  Duration call_max() const { return call_max_; }
  std::unique_ptr<train::Arrays> arrays() const;
  std::unique_ptr<train::Backend> backend() const;

  /// What is wrong with a finished run. `was_struck`: anything at all was done to it.
  std::vector<std::string> check(const job::Config& config, const Expected& expected,
                                 bool was_struck) const;

 private:
  /// What the ranks with one unique id have in common.
  struct Clique {
    int initialized = 0;
    int greeted = 0;
  };
  struct Communicator {
    int process = 0;
    Clique* clique = nullptr;
    int ranks = 0;
    Instant idle_since = Instant::max();  ///< the maximum: a call is using it
    bool is_aborted = false;
  };

  static cuda::NcclApi api();
  void load_library();
  void make_id(cuda::NcclApi::Id& id);
  void look_for_leftovers();
  void initialize(void*& handle, int ranks, const cuda::NcclApi::Id& id);
  void meet(Communicator& communicator, int& arrived, Duration delay);
  Communicator& use(void* handle);

  CounterRandom random_;
  Duration call_max_;
  std::set<int> loaded_;  ///< processes
  std::deque<Clique> cliques_;
  std::deque<Communicator> communicators_;
  Condition arrived_;
  bool was_very_slow_ = false;
  std::set<std::string> misuses_;
};

}  // namespace teson::simulation

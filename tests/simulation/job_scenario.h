#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/controller/admin/size_request.h"
#include "teson/job/config.h"
#include "teson/job/reports.h"
#include "teson/sim/cluster.h"
#include "teson/sim/scheduler.h"
#include "tests/simulation/coincidences.h"
#include "tests/simulation/controllers.h"
#include "tests/simulation/run_checks.h"
#include "tests/simulation/scripted_job.h"
#include "tests/simulation/slowness.h"
#include "tests/simulation/troubled_disk.h"

namespace teson::simulation {

/// One run as its users have it: controller, lighthouse and workers of the real programs, on one
/// host or several, with faults at any instant. Whoever runs it starts it again when it ends before
/// its last step. In the end its weights and records must be those of an undisturbed run, and no
/// process may be left.
class JobScenario {
 public:
  /// `folder`: an empty one, for all files. What the run is like follows from the seed.
  /// With `replicas` it is a job of that size without faults, whose traffic is counted.
  /// `hits_controllers`: see controllers.h.
  JobScenario(sim::Scheduler& scheduler, std::uint64_t seed, std::filesystem::path folder,
              int replicas = 0, Workload workload = {}, bool hits_controllers = false);

  /// The body of the simulation.
  void run();

  /// What was seen to be wrong.
  const std::vector<std::string>& faults() const { return faults_; }
  /// What the run was like, in a line.
  std::string summary() const;
  /// Of a large job, in lines that each begin with a newline.
  const std::string& traffic() const { return traffic_; }
  /// What was done to it, a line each.
  const std::string& story() const { return story_; }

 private:
  friend class Coincidences;
  friend class Controllers;

  // What processes run.
  void run_controller();
  void run_worker();
  void run_script_worker();
  void run_agent();
  job::RunEnd run_session();
  /// Passes that a worker tries before it joins.
  static constexpr int trials_of_start = 2;
  void compute(std::uint64_t steps);

  // What happens to them.
  void disturb();
  void strike();
  /// Until so many more of these have ended, and a while longer.
  void wait_until_after(const int& passes, int more, Duration then_max);
  /// A living one of these; 0: none.
  int choose(const std::set<int>& processes);
  void strike_process();
  void strike_in_a_row();
  void strike_while_one_joins();
  void strike_donor();
  void strike_in_script();
  void kill_workers();
  void strike_host();
  /// From now on no worker can start or compute on a host, for as long as there are spares.
  void break_host(int host);
  [[nodiscard]] bool lacks_replacement(const std::vector<std::string>& drained) const;
  void strike_disk();
  /// What a terminal or a scheduler says to the controller.
  void signal_run();
  void damage_checkpoint();
  void heal();
  /// Beside the strikes, on a thread of its own.
  void resize_at_random();
  void undrain_if_needed();
  void check_resizes();
  /// Decides whether the run has audits, and a host that miscomputes.
  void plan_audits(std::uint64_t seed);
  /// Whether the calling worker gets a pass wrong, which follows so many steps.
  bool miscomputes(std::uint64_t steps);
  /// Until the run knows who miscomputes. A strike before that might hide the host from audits.
  void wait_for_verdict();
  /// Whoever runs the job has a controller and agents going.
  void keep_going();

  // A large job.
  static constexpr int large_steps = 5;
  void enlarge(int replicas);
  void count_traffic();

  void tell(const std::string& line);
  void fault(std::string text) { faults_.push_back(std::move(text)); }

  sim::Scheduler& scheduler_;
  CounterRandom random_;
  CounterRandom size_random_;
  Controllers controllers_;
  /// `alone`: it is never struck, so that check_resizes can be strict.
  const enum class Resizes : std::uint8_t { none, with_strikes, alone } resizing_;
  const std::filesystem::path folder_;
  const bool is_large_;
  Coincidences coincidences_;
  std::string traffic_;
  const int hosts_;  ///< beside the controller's; 0: all is on that one
  const int spares_;
  job::Config config_;
  std::optional<sim::Cluster> cluster_;

  int controller_ = 0;  ///< the last one's process
  std::function<void(int signal)> tell_controller_;
  std::function<void(const controller::SizeRequest&)> resize_run_;
  std::vector<std::string> drained_;
  int resizes_ = 0;
  bool controller_stands_still_ = false;
  std::vector<int> agents_;  ///< by host: the last one's process
  Instant next_controller_{};
  Instant reports_are_late_until_{};  ///< held back by the network, or still unread
  std::set<int> workers_, lighthouses_;
  std::set<int> hanging_;  ///< workers whose next pass never ends
  Slowness slow_;
  std::set<int> sick_hosts_;
  /// They never heal. Their workers report an invalid start if this is true, and else crash.
  std::map<int, bool> broken_hosts_;
  struct Miscomputing {
    std::uint64_t from_step = 0;
    std::uint64_t passes_left = 0;  ///< of that step and later ones, before the victim's
    std::optional<int> victim;      ///< a host, or a process if there is only one host
  };
  std::optional<Miscomputing> miscomputing_;
  std::optional<ScriptedJob> script_;
  int passes_ = 0;
  int trials_ = 0;                ///< passes before the first step of a worker
  std::map<int, Duration> work_;  ///< of each worker: the time of its passes
  Condition passed_;
  TroubledDisk disk_;
  bool may_fail_ = false;  ///< the disk was full, or too few hosts were healthy
  Expected expected_;
  int strikes_ = 0;
  Instant struck_{};  ///< the last time
  int sessions_ = 0;
  std::optional<job::RunEnd> end_;
  std::vector<std::string> faults_;
  std::string story_;
};

}  // namespace teson::simulation

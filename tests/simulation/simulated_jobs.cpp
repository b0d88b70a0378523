// simulated_jobs, with options as of run_seeds: whole jobs in simulations, a seed each
// (job_scenario.h). --verbose: shows what processes say. --replicas N: a job of that size without
// faults, whose messages and bytes are printed. --scripted: jobs of `teson launch`. --torchrun:
// jobs of `teson torchrun` (torchrun_job.h). --controllers: takeovers, and stops during recoveries.
// --replicated: replicated actors (small_front.h).
// --restart-of N: a job of `teson torchrun` on so many nodes, whose restart is timed.
#include <filesystem>
#include <string>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/test_folder.h"
#include "teson/hosts/limits.h"
#include "teson/sim/scheduler.h"
#include "teson/sim/testing/seeds.h"
#include "tests/simulation/job_scenario.h"
#include "tests/simulation/torchrun_job.h"

namespace {

using namespace teson;

/// In memory where there is a place for it: each run writes some hundred files.
std::filesystem::path folders() {
  return ::access("/dev/shm", W_OK) == 0 ? "/dev/shm" : "/tmp";
}

void be_silent() {
  const int nowhere = ::open("/dev/null", O_WRONLY | O_CLOEXEC);
  if (nowhere >= 0) ::dup2(nowhere, STDERR_FILENO);
}

template <typename Scenario>
sim::testing::Outcome simulate(std::uint64_t seed, bool verbose, bool is_large, auto... options) {
  const TestFolder folder(folders());
  return sim::testing::outcome_of(
      [&] {
        if (!verbose) be_silent();
        sim::Scheduler scheduler(seed);
        // What a simulation leaves that has failed stands still: it cannot be ended, but with its
        // process.
        auto& scenario = *new Scenario(scheduler, seed, folder.path(), options...);
        const auto stuck = scheduler.run([&] { scenario.run(); }, std::chrono::hours(1));
        const bool good = scenario.faults().empty() && !stuck;
        std::string text =
            fmt::format("{}{:016x}: {}, {} turns, {:.1f} s", good ? "+" : "-",
                        scheduler.fingerprint(), scenario.summary(), scheduler.turns(),
                        to_seconds(scheduler.now().time_since_epoch()) - 3600);
        text += scenario.traffic();
        for (const auto& fault : scenario.faults())
          text += "\n  " + fault;
        if (stuck) text += "\n  " + *stuck;
        if (!good || verbose) text += "\n" + scenario.story();
        return text;
      },
      // It may take ten simulated minutes, which are millions of turns, to detect a hang.
      std::chrono::seconds(is_large ? 7000 : 900));
}

}  // namespace

int main(int argc, char** argv) {
  hosts::raise_limits();
  const auto replicas = static_cast<int>(actor::testing::number(argc, argv, "--replicas", 0));
  const auto nodes = static_cast<int>(actor::testing::number(argc, argv, "--restart-of", 0));
  auto workload = simulation::Workload::trainer;
  if (actor::testing::has_flag(argc, argv, "--scripted")) workload = simulation::Workload::script;
  if (actor::testing::has_flag(argc, argv, "--replicated"))
    workload = simulation::Workload::replicated_actor;
  return sim::testing::run_seeds(argc, argv, [&](std::uint64_t seed, bool verbose) {
    if (actor::testing::has_flag(argc, argv, "--torchrun"))
      return simulate<simulation::TorchrunJob>(seed, verbose, /*is_large=*/false);
    auto outcome = nodes > 0
                       ? simulate<simulation::TorchrunJob>(seed, verbose, /*is_large=*/true, nodes)
                       : simulate<simulation::JobScenario>(
                             seed, verbose, replicas > 0, replicas, workload,
                             actor::testing::has_flag(argc, argv, "--controllers"));
    if (replicas + nodes > 0 && outcome.good && !verbose) fmt::print("{}\n", outcome.summary);
    return outcome;
  });
}

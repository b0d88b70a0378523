#pragma once

// For programs that run one simulation after another, a seed each.

#include <chrono>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <string>

#include "teson/actor/testing/arguments.h"
#include "teson/actor/testing/soak.h"
#include "teson/base/clock.h"
#include "teson/sim/run_apart.h"

namespace teson::sim::testing {

struct Outcome {
  std::string summary;
  bool good = false;
};

inline constexpr std::chrono::seconds seed_time_max{120};

/// Runs a simulation in a process of its own. What it returns begins with "+", or with "-" if
/// something was wrong.
inline Outcome outcome_of(const std::function<std::string()>& simulation,
                          std::chrono::seconds time_max = seed_time_max) {
  const auto text = run_apart(simulation, time_max);
  if (!text) return {text.error().describe(), false};
  return {text->substr(1), text->front() == '+'};
}

/// main of such a program: [--seeds N] [--first S] [--soak] [--twice] [--until-fault] [--verbose].
/// --soak: fresh seeds, and perhaps fewer (soak.h). --twice: runs each seed again, which must give
/// the same run. --until-fault: ends with the first that fails.
inline int run_seeds(int argc, char** argv,
                     const std::function<Outcome(std::uint64_t seed, bool verbose)>& simulate) {
  using namespace actor::testing;
  const bool is_soak = has_flag(argc, argv, "--soak");
  const auto wanted = number(argc, argv, "--seeds", 100);
  const auto seeds = is_soak ? soak_count(wanted) : wanted;
  const auto first = number(argc, argv, "--first", is_soak ? soak_seed() << 16 : 1);
  const bool twice = has_flag(argc, argv, "--twice");
  const bool verbose = has_flag(argc, argv, "--verbose");
  const bool until_fault = has_flag(argc, argv, "--until-fault");
  std::uint64_t bad = 0, done = 0;
  for (; done < seeds && !(until_fault && bad > 0); ++done) {
    const std::uint64_t seed = first + done;
    const Outcome outcome = simulate(seed, verbose);
    const bool same = !twice || simulate(seed, verbose).summary == outcome.summary;
    if (verbose || !outcome.good) std::printf("seed %lu: %s\n", seed, outcome.summary.c_str());
    if (!same) std::printf("seed %lu: a second run was another one\n", seed);
    if (!outcome.good || !same) ++bad;
    std::fflush(stdout);
  }
  std::printf("%lu of %lu seeds without a fault, from %lu on\n", done - bad, done, first);
  return bad == 0 ? 0 : 1;
}

}  // namespace teson::sim::testing

#include "tests/simulation/small_config.h"

#include <algorithm>
#include <cstdint>
#include <string>

#include <fmt/format.h>

#include "teson/base/check.h"

namespace teson::simulation {

void choose_mesh(CounterRandom& random, job::Config& config, int hosts) {
  const int shards = random.below(2) == 0 ? 1 : 2;
  // The simulated script cannot load the state of other shards.
  if (!job::is_script(config)) config.cluster.shards = shards;
  config.cluster.replicas = std::max(hosts, 1 + static_cast<int>(random.below(4)));
  if (hosts == 2 && config.cluster.shards == 2 && random.below(3) == 0)
    config.cluster.replicas = 1;  // it spans both hosts
}

job::Config make_config(CounterRandom& random, const std::filesystem::path& folder, int hosts) {
  const std::string program = std::filesystem::read_symlink("/proc/self/exe").string();
  const std::uint64_t steps = 10 + random.below(15);
  const std::uint64_t checkpoint_every = random.below(6);
  const bool is_elastic = random.below(3) == 0;
  const std::string text = fmt::format(
      "[run]\nname = \"job\"\ndir = \"{}\"\n"
      "[model]\nmodule = \"small.py:model\"\npython = \"{}\"\n"
      "[data]\nfunction = \"small.py:data\"\n"
      "[batch]\nlanes = 8\nsequences = 1\nsequence_length = 1\n"
      "[train]\nsteps = {}\nmode = \"{}\"\nevaluate_batches = 0\n"
      "[optimizer]\nmethod = \"sgd\"\nlearning_rate = 0.125\nbeta1 = 0.5\nclip_norm = 0.0\n"
      "schedule = \"wsd\"\nweight_decay = 0.0\n"
      "[checkpoint]\nevery = {}\n",
      (folder / "run").string(), program, steps, is_elastic ? "elastic" : "exact",
      checkpoint_every);
  auto config = job::parse_config(text, "the simulated run");
  TESON_CHECK(config.has_value(), config ? "" : config.error().message);
  choose_mesh(random, *config, hosts);
  return *config;
}

}  // namespace teson::simulation

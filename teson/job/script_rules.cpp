#include "teson/job/script_rules.h"

#include <algorithm>
#include <array>
#include <bit>
#include <string>
#include <string_view>

#include <fmt/format.h>

#include "teson/base/contains.h"

namespace teson::job {
namespace {

// What `config` holds for the keys that nobody has set. Stored runs record keep_duplicates = false.
Config defaults_beside(const Config& config) {
  Config defaults;
  if (config.data.vocabulary != 0) resolve(defaults);
  if (config.data.keep_duplicates == false) defaults.data.keep_duplicates = false;
  return defaults;
}

std::vector<ConfigProblem> check_torchrun_keys(const Config& config) {
  constexpr std::array applying = {"model.python",         "batch.lanes",
                                   "train.device",         "cluster.shards",
                                   "cluster.heartbeat_ms", "cluster.grace_seconds",
                                   "checkpoint.interval",  "cluster.min_replicas"};
  Config defaults = defaults_beside(config);
  defaults.train.steps = steps_unknown;
  defaults.cluster.replicas = config.cluster.replicas;
  std::vector<ConfigProblem> out;
  if (config.cluster.min_replicas > config.cluster.replicas)
    out.push_back({{"cluster.min_replicas"}, "must be at most --replicas"});
  for (const ConfigKey& key : config_keys()) {
    if (key.table() == "run" || key.table() == "script" || contains(applying, key.name) ||
        key.read(config) == key.read(defaults))
      continue;
    out.push_back(
        {{key.name},
         "`teson torchrun` does not support this key; leave it out (docs/reference/torchrun.md "
         "lists those that apply)"});
  }
  return out;
}

}  // namespace

std::vector<ConfigProblem> check_script_keys(const Config& config) {
  auto out = config.script.torchrun ? check_torchrun_keys(config) : std::vector<ConfigProblem>();
  if (!out.empty()) return out;
  constexpr std::array applying = {"model.python",
                                   "batch.lanes",
                                   "train.steps",
                                   "train.seed",
                                   "train.threads",
                                   "train.device",
                                   "cluster.replicas",
                                   "cluster.min_replicas",
                                   "cluster.lighthouse",
                                   "cluster.heartbeat_ms",
                                   "cluster.restarts_max",
                                   "cluster.restart_window_s",
                                   "cluster.grace_seconds",
                                   "cluster.audit_cost",
                                   "cluster.shards",
                                   "cluster.prefetch_mb",
                                   "cluster.buckets",
                                   "train.memory_budget",
                                   "cluster.context_parallel",
                                   "cluster.tensor_parallel",
                                   "cluster.expert_parallel",
                                   "train.router_bias_rate",
                                   "train.flops_per_token",
                                   "train.peak_tflops"};
  const Config defaults = defaults_beside(config);
  for (const ConfigKey& key : config_keys()) {
    const std::string_view table = key.table();
    if (table == "run" || table == "checkpoint" || table == "script" ||
        contains(applying, key.name) || key.read(config) == key.read(defaults))
      continue;
    out.push_back({{key.name},
                   "`teson launch` does not support this key; leave it out "
                   "(docs/reference/features.md lists those that apply to a script)"});
  }
  const int degree = config.cluster.tensor_parallel;
  if (degree > 1 && config.cluster.context_parallel > 1) {
    out.push_back({{"cluster.tensor_parallel", "cluster.context_parallel"},
                   "cannot be combined with cluster.context_parallel in a script; leave one out"});
  }
  if (!std::has_single_bit(static_cast<unsigned>(degree))) {
    out.push_back(
        {{"cluster.tensor_parallel"}, fmt::format("expected a power of two, found {}", degree)});
  }
  const std::vector<std::string>& command = config.script.command;
  if (command.size() == 1 && command.front() == "-m")
    out.push_back({{"script.command"}, "expected the name of a module after -m"});
  return out;
}

}  // namespace teson::job

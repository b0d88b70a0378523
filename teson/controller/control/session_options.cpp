#include "teson/controller/control/session_options.h"

#include <chrono>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/enum_name.h"
#include "teson/hosts/programs.h"

namespace teson::controller {

using namespace std::chrono_literals;

std::vector<std::string> words_for_job(const SessionOptions& options, const job::Config& config) {
  std::vector<std::string> words;
  if (const int gpus = options.hosts.gpus_per_node; gpus > 0)
    append(words, {"--gpus-per-node", std::to_string(gpus)});
  if (const int nodes = options.hosts.count_min; nodes > 0)
    append(words, {"--min-nodes", std::to_string(nodes)});
  if (options.keeps_replicas)
    append(words, {"--set", fmt::format("cluster.replicas={}", config.cluster.replicas)});
  if (!options.hosts.interface.empty()) append(words, {"--interface", options.hosts.interface});
  if (options.hosts.container) words.push_back("--container=" + options.hosts.container.text);
  for (const std::string& fault : options.faults)
    append(words, {"--inject", fault});
  if (options.hosts.encrypt) words.emplace_back("--encrypt");
  append(words, {"--health", std::string(enum_name(options.hosts.health))});
  append(words, options.hosts.deep_check.words());
  if (options.time) append(words, {"--time", fmt::format("{}ms", *options.time / 1ms)});
  const auto& [on_event, prometheus] = options.monitor;
  if (!on_event.empty()) words.push_back("--on-event=" + on_event);
  if (!prometheus.empty()) words.push_back("--prometheus=" + prometheus);
  // The values travel in sbatch's environment, or in the run's Secret.
  for (const auto& [name, value] : hosts::named_variables(options.hosts.variables))
    words.push_back("--env=" + name);
  if (options.profile) {
    const auto steps = options.profile->steps;
    words.push_back(steps ? fmt::format("--profile-steps={}-{}", steps->first, steps->last)
                          : "--profile");
  }
  return words;
}

}  // namespace teson::controller

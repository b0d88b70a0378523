#include "teson/plan/blocks.h"

#include <algorithm>
#include <map>
#include <ranges>
#include <string_view>

#include "teson/base/module_name.h"
#include "teson/job/recompute.h"

namespace teson::plan {

std::vector<std::int64_t> block_sizes(const job::ParameterTable& parameters) {
  std::map<std::string_view, std::int64_t> by_name;
  for (const job::Parameter& parameter : parameters)
    by_name[block_of(parameter.name)] += parameter.stays_with_owner ? 0 : parameter.elements;
  by_name.erase("");
  const auto sizes = std::views::values(by_name);
  return {sizes.begin(), sizes.end()};
}

std::int64_t default_gpu_window(const job::ParameterTable& parameters,
                                std::int64_t largest_bucket) {
  const std::vector<std::int64_t> blocks = block_sizes(parameters);
  const std::int64_t block = blocks.empty() ? 0 : std::ranges::max(blocks);
  return block > 0 ? std::min(block, largest_bucket) : largest_bucket;
}

double recomputed_share(const job::Config& config, const job::ParameterTable& parameters) {
  return job::recomputed_share(config.train.recompute,
                               static_cast<double>(block_sizes(parameters).size()));
}

}  // namespace teson::plan

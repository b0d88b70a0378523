#pragma once

#include <algorithm>
#include <cstdint>
#include <iterator>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/module_name.h"
#include "teson/job/parameter_groups.h"

namespace teson::plan {

/// A transfer of so many parameters takes far longer than what it costs to begin one, on any
/// network.
inline constexpr std::int64_t bucket_parameters_min = 1 << 20;

/// Makes buckets out of a model's modules. Module i has the parameters from modules[i] up to
/// modules[i + 1], and its parts begin at some of `parts`. Small modules are joined. A large one is
/// cut into its parts: a pass waits for its first and its last transfer, so these should be short.
inline std::vector<std::int64_t> cut_buckets(const std::vector<std::int64_t>& modules,
                                             const std::vector<std::int64_t>& parts) {
  std::vector<std::int64_t> cuts{modules.front()};
  const auto cut = [&](std::int64_t place) {
    if (place > cuts.back()) cuts.push_back(place);
  };
  auto part = parts.begin();
  for (auto begin = modules.begin(), end = begin + 1; end != modules.end(); begin = end++) {
    const bool is_large = *end - *begin >= bucket_parameters_min;
    if (is_large || *begin - cuts.back() >= bucket_parameters_min) cut(*begin);
    for (; part != parts.end() && *part < *end; ++part) {
      const std::int64_t part_end =
          std::next(part) == parts.end() ? *end : std::min(*std::next(part), *end);
      if (is_large && part_end - cuts.back() >= bucket_parameters_min) cut(*part);
    }
    if (is_large) cut(*end);
  }
  cut(modules.back());
  return cuts;
}

/// Cuts `elements` where neighbouring entries, which have a `name` and an `offset`, belong to
/// different modules. `module_of` is given the module that holds the parameter itself.
template <typename Entries, typename ModuleOf>
std::vector<std::int64_t> cut_between(const Entries& entries, std::int64_t elements,
                                      const ModuleOf& module_of) {
  std::vector<std::int64_t> cuts;
  std::string_view last;
  for (const auto& entry : entries) {
    const std::string_view name = entry.name;
    const std::string_view module = module_of(name.substr(0, name.rfind('.')));
    if (cuts.empty() || module != last) cuts.push_back(entry.offset);
    last = module;
  }
  cuts.push_back(elements);
  return cuts;
}

/// The buckets of such entries for cluster.buckets: see train::FlatLayout::buckets.
template <typename Entries>
std::vector<std::int64_t> cut_by_name(const Entries& entries, std::int64_t elements,
                                      const std::vector<std::string>& patterns) {
  const auto block = [](std::string_view own) {
    return block_of(own).empty() ? own : block_of(own);
  };
  // The attention of a block, for instance.
  const auto part_of_block = [](std::string_view own) {
    return block_of(own).empty() ? own : own.substr(0, own.find('.', block_of(own).size() + 1));
  };
  if (patterns.empty()) {
    return cut_buckets(cut_between(entries, elements, block),
                       cut_between(entries, elements, part_of_block));
  }
  return cut_between(entries, elements, [&](std::string_view own) {
    for (std::size_t end = 0; (end = own.find('.', end)) != std::string_view::npos; ++end) {
      const std::string outer(own.substr(0, end));
      if (std::ranges::any_of(patterns, [&](const auto& each) { return job::fits(each, outer); }))
        return own.substr(0, end);
    }
    return own;
  });
}

}  // namespace teson::plan

#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <iterator>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/module_name.h"
#include "teson/job/parameter_groups.h"

namespace teson::plan {

/// The bucket size where none is given or chosen.
inline constexpr double default_bucket_mb = 4;
/// cluster.bucket_mb and cluster.prefetch_mb count a parameter as fp32, whatever is sent.
inline constexpr double parameters_per_mb = 1 << 18;

inline std::optional<std::int64_t> parameters_in(std::optional<double> mb) {
  if (!mb) return std::nullopt;
  return static_cast<std::int64_t>(std::ceil(*mb * parameters_per_mb));
}

/// The parameters that may be in flight: `prefetch`, or else those of the largest bucket.
inline std::int64_t prefetch_window(const std::vector<std::int64_t>& cuts,
                                    std::optional<std::int64_t> prefetch) {
  std::int64_t largest = 0;
  for (std::size_t i = 1; i < cuts.size(); ++i)
    largest = std::max(largest, cuts[i] - cuts[i - 1]);
  return prefetch.value_or(largest);
}

/// Whether a device must wait for reduce-scatters of so many parameters before it starts another
/// gradient. A norm beside the largest bucket is too small to be worth that wait.
inline bool exceeds_window(std::int64_t parameters, std::int64_t window) {
  return parameters > window + window / 64;
}

/// Makes buckets out of a model's modules. Module i has the parameters from modules[i] up to
/// modules[i + 1], and its parts begin at some of `parts`. Modules are merged while they fit `cap`
/// parameters. A larger one is split between its parts, which are merged likewise.
inline std::vector<std::int64_t> cut_buckets(const std::vector<std::int64_t>& modules,
                                             const std::vector<std::int64_t>& parts,
                                             std::int64_t cap) {
  std::vector<std::int64_t> cuts{modules.front()};
  const auto cut = [&](std::int64_t place) {
    if (place > cuts.back()) cuts.push_back(place);
  };
  auto part = parts.begin();
  for (auto begin = modules.begin(), end = begin + 1; end != modules.end(); begin = end++) {
    const bool is_large = *end - *begin > cap;
    if (*end - cuts.back() > cap) cut(*begin);
    for (; part != parts.end() && *part < *end; ++part) {
      const std::int64_t part_end =
          std::next(part) == parts.end() ? *end : std::min(*std::next(part), *end);
      if (is_large && part_end - cuts.back() > cap) cut(*part);
    }
    if (is_large) cut(*end);
  }
  cut(modules.back());
  return cuts;
}

/// Cuts `elements` where neighbouring entries, which have a `name` and an `offset`, belong to
/// different modules. `module_of` is given the module that holds the parameter itself.
template <typename Entries, typename ModuleOf>
std::vector<std::int64_t> cut_between(Entries& entries, std::int64_t elements,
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

/// The block that holds a module, or else the module itself.
inline std::string_view block_or_self(std::string_view module) {
  return block_of(module).empty() ? module : block_of(module);
}
/// The same for a block's direct submodule, such as its attention.
inline std::string_view part_or_self(std::string_view module) {
  const std::string_view block = block_of(module);
  return block.empty() ? module : module.substr(0, module.find('.', block.size() + 1));
}

template <typename Entries>
std::vector<std::int64_t> cut_by_module(Entries& entries, std::int64_t elements,
                                        const std::vector<std::string>& patterns,
                                        std::optional<double> bucket_mb) {
  if (patterns.empty()) {
    return cut_buckets(cut_between(entries, elements, block_or_self),
                       cut_between(entries, elements, part_or_self),
                       parameters_in(bucket_mb.value_or(default_bucket_mb)).value());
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

/// The buckets of such entries: see train::FlatLayout::buckets.
template <typename Entries>
std::vector<std::int64_t> cut_by_name(Entries& entries, std::int64_t elements,
                                      const std::vector<std::string>& patterns,
                                      std::optional<double> bucket_mb) {
  std::vector<std::int64_t> cuts = cut_by_module(entries, elements, patterns, bucket_mb);
  bool follows_experts = false;
  for (const auto& entry : entries) {
    if (entry.stays_with_owner || follows_experts) cuts.push_back(entry.offset);
    follows_experts = entry.stays_with_owner;
  }
  std::ranges::sort(cuts);
  cuts.erase(std::ranges::unique(cuts).begin(), cuts.end());
  return cuts;
}

}  // namespace teson::plan

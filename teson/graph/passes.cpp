#include "teson/graph/passes.h"

#include <algorithm>
#include <chrono>
#include <functional>
#include <string_view>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/graph/verify.h"

namespace teson::graph {
namespace {

struct Pass {
  std::string_view name;
  std::function<bool(Graph& graph)> apply;
  bool own_kernels = false;
  std::optional<Target> only_for = std::nullopt;
};

// In the order in which they run.
std::vector<Pass> all_passes(int recomputed) {
  return {
      Pass{"simplify", simplify},
      Pass{"chunk_loss", chunk_loss, true},
      Pass{"gradients", gradients, true},
      Pass{"products", products, true, Target::cpu},
      Pass{"attention", attention, true, Target::cpu},
      Pass{"dropout", dropout, true, Target::cpu},
      Pass{"flash_attention", flash_attention, false, Target::gpu},
      Pass{"balance_attention", balance_attention, false, Target::gpu},
      Pass{"widen_norms", widen_norms, false, Target::gpu},
      Pass{"recompute_blocks", [=](Graph& graph) { return recompute_blocks(graph, recomputed); }},
      Pass{"recompute", recompute},
      Pass{"fuse", fuse, true},
  };
}

}  // namespace

std::vector<std::string> own_kernel_passes() {
  std::vector<std::string> names;
  for (const Pass& pass : all_passes(0))
    if (pass.own_kernels) names.emplace_back(pass.name);
  return names;
}

std::size_t count_calls(const Graph& graph) {
  return static_cast<std::size_t>(
      std::count_if(graph.nodes.begin(), graph.nodes.end(),
                    [&](const Node& node) { return !node.empty() && !is_view(graph, node); }));
}

Result<std::vector<PassReport>> run_passes(Graph& graph, const std::vector<std::string>& without,
                                           int recomputed) {
  const std::vector<Pass> passes = all_passes(recomputed);
  for (const std::string& name : without) {
    if (std::none_of(passes.begin(), passes.end(),
                     [&](const Pass& pass) { return pass.name == name; }))
      return fail(ErrorKind::invalid, fmt::format("there is no pass '{}'", name));
  }
  std::vector<PassReport> reports;
  for (const Pass& pass : passes) {
    if (contains(without, pass.name)) continue;
    if (pass.only_for && pass.only_for != graph.target) continue;
    const auto begin = std::chrono::steady_clock::now();
    const bool changed = pass.apply(graph);
    if (changed && !sort_nodes(graph))
      return fail(ErrorKind::failed,
                  fmt::format("the pass {} made nodes that need each other", pass.name));
    if (const auto sound = verify(graph); !sound)
      return fail(sound.error().in(fmt::format("after the pass {}", pass.name)));
    const std::chrono::duration<double, std::milli> took = std::chrono::steady_clock::now() - begin;
    reports.push_back({std::string(pass.name), took.count(), count_calls(graph)});
  }
  return reports;
}

}  // namespace teson::graph

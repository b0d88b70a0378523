#include "teson/graph/parallel/stages.h"

#include <algorithm>
#include <numeric>
#include <span>
#include <utility>

#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/round_up.h"
#include "teson/graph/memory_plan.h"
#include "teson/graph/parallel/mesh_operators.h"
#include "teson/graph/parallel/signature.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

constexpr int no_stage = -1;

// Gives a stage to each node that depends on a parameter and is no view.
class StageAssignment {
 public:
  StageAssignment(const Graph& graph, const std::map<std::string, int>& stage_of, int stages)
      : graph_(graph),
        stage_of_(stage_of),
        count_(stages),
        stages_(graph.nodes.size(), no_stage),
        activations_(graph.storages.size()) {}

  Result<void> run() {
    std::vector<std::size_t> forward, backward;
    for (std::size_t place = 0; place < graph_.nodes.size(); ++place) {
      const Node& node = graph_.nodes[place];
      if (is_view(graph_, node) || !depends_on_parameters(node)) continue;
      (node.phase == Phase::forward ? forward : backward).push_back(place);
      for (const ValueId result : node.results)
        if (result != no_value) activation_of(result) = {result, place};
    }
    TESON_TRY_VOID(assign(forward, Phase::forward));
    return assign(backward, Phase::backward);
  }

  int stage_of(std::size_t node) const { return stages_[node]; }
  /// The values of a phase that pass between this stage and the one before it.
  std::vector<ValueId> crossing(int stage, Phase phase) const {
    std::vector<ValueId> values;
    for (const Activation& each : activations_) {
      if (each.value != no_value && graph_.nodes[each.maker].phase == phase && each.low < stage &&
          stage <= each.high)
        values.push_back(each.value);
    }
    return values;
  }

 private:
  // By storage. It is there in the stages from `low` to `high`.
  struct Activation {
    ValueId value = no_value;
    std::size_t maker = 0;
    int low = no_stage, high = no_stage;
  };
  // The stages in which a node can run, and the parameter that decides it, if one does.
  struct Bounds {
    int low = 0, high = 0;
    std::string parameter;
  };

  Activation& activation_of(ValueId value) { return activations_[index(graph_.at(value).storage)]; }
  bool is_of_parameter(ValueId value) const {
    const Place place = graph_.storage_of(value).place;
    return place == Place::parameter || place == Place::gradient;
  }
  bool depends_on_parameters(const Node& node) {
    return std::ranges::any_of(operands_of(node), [this](ValueId value) {
      return is_of_parameter(value) || activation_of(value).value != no_value;
    });
  }

  Bounds bounds_of(const Node& node) {
    Bounds bounds{.high = count_ - 1};
    for (const ValueId value : operands_of(node)) {
      int low = activation_of(value).low, high = activation_of(value).high;
      if (is_of_parameter(value)) {
        bounds.parameter = graph_.storage_of(value).name;
        low = high = stage_of_.at(bounds.parameter);
      }
      if (low == no_stage) continue;
      bounds = {std::max(bounds.low, low), std::min(bounds.high, high), bounds.parameter};
    }
    // Counted in the order in which the phase goes through them.
    if (node.phase == Phase::forward) return bounds;
    return {count_ - 1 - bounds.high, count_ - 1 - bounds.low, bounds.parameter};
  }

  // Entry i: the bytes that are made before nodes[i], and read by it or after it.
  std::vector<std::int64_t> live_bytes(const std::vector<std::size_t>& nodes) {
    std::map<std::int32_t, std::pair<std::size_t, std::size_t>> lives;
    for (std::size_t i = 0; i < nodes.size(); ++i) {
      for (const ValueId value : operands_of(graph_.nodes[nodes[i]]))
        if (const auto found = lives.find(graph_.at(value).storage); found != lives.end())
          found->second.second = i;
      for (const ValueId result : graph_.nodes[nodes[i]].results)
        if (result != no_value) lives[graph_.at(result).storage] = {i, i};
    }
    std::vector<std::int64_t> live(nodes.size() + 1);
    for (const auto& [storage, life] : lives) {
      live[life.first + 1] += graph_.storages[index(storage)].bytes;
      live[life.second + 1] -= graph_.storages[index(storage)].bytes;
    }
    std::partial_sum(live.begin(), live.end(), live.begin());
    return live;
  }

  Result<void> assign(const std::vector<std::size_t>& nodes, Phase phase) {
    std::vector<Bounds> bounds(nodes.size());
    std::ranges::transform(nodes, bounds.begin(),
                           [this](std::size_t place) { return bounds_of(graph_.nodes[place]); });
    const std::vector<std::int64_t> live = live_bytes(nodes);
    std::size_t begin = 0;
    for (int turn = 0; turn < count_; ++turn) {
      // This stage must have the nodes before `least`, and cannot have the one at `most`.
      std::size_t least = begin, most = nodes.size();
      for (std::size_t i = begin; i < nodes.size(); ++i) {
        if (bounds[i].high <= turn) least = i + 1;
        if (bounds[i].low > turn) most = std::min(most, i);
      }
      if (least > most) return out_of_order(graph_.nodes[nodes[least - 1]], bounds[least - 1]);
      const auto cuts = std::span(live).subspan(least, most + 1 - least);
      const std::size_t end =
          least + static_cast<std::size_t>(std::ranges::min_element(cuts) - cuts.begin());
      for (; begin < end; ++begin)
        put(nodes[begin], phase == Phase::forward ? turn : count_ - 1 - turn);
    }
    return {};
  }

  void put(std::size_t place, int stage) {
    stages_[place] = stage;
    const Node& node = graph_.nodes[place];
    for (const ValueId value : operands_of(node)) {
      Activation& read = activation_of(value);
      if (read.value == no_value) continue;
      read.low = std::min(read.low, stage);
      read.high = std::max(read.high, stage);
    }
    for (const ValueId result : node.results)
      if (result != no_value) activation_of(result).low = activation_of(result).high = stage;
  }

  static Failure out_of_order(const Node& node, const Bounds& bounds) {
    return fail(
        ErrorKind::invalid,
        "{} is used after the parameters of a later stage, as a tied head is. Stages "
        "follow the order in which modules are registered: untie it, register it later, or use "
        "cluster.shards",
        bounds.parameter.empty() ? "an activation of " + node.module : bounds.parameter);
  }

  const Graph& graph_;
  const std::map<std::string, int>& stage_of_;
  int count_;
  std::vector<int> stages_;
  std::vector<Activation> activations_;
};

Node operator_node(const char* name, Phase phase) {
  Node node;
  node.op = find_operator(name);
  node.phase = phase;
  return node;
}

// Like random numbers, transfers are neither removed, repeated nor reordered by a pass.
void add_transfers(Graph& graph, bool sends, Phase phase, const std::vector<ValueId>& values) {
  for (const ValueId value : values) {
    Node node = operator_node(sends ? "mesh::send" : "mesh::receive", phase);
    node.random = true;
    if (sends) node.arguments = {Argument::of(value)};
    node.results = {sends ? graph.add_value({}, at::kFloat) : value};
    graph.nodes.push_back(std::move(node));
  }
}

void add_zero_loss(Graph& graph, Phase phase) {
  Node node = operator_node("aten::zeros", phase);
  node.arguments = {Argument::number(std::vector<std::int64_t>()), Argument::number(at::kFloat),
                    Argument::number({}), Argument::number(c10::Device(c10::kCPU)),
                    Argument::number({})};
  node.results = {graph.add_value({}, at::kFloat)};
  graph.outputs = {{"loss", node.results.front()}};
  graph.nodes.push_back(std::move(node));
}

// Storages that no node mentions become planned ones, which take no memory if nobody writes them.
void forget_unused(Graph& graph) {
  std::vector<bool> used(graph.storages.size());
  for (const Node& node : graph.nodes) {
    for (const auto& values : {operands_of(node), node.results, node.adds_to}) {
      for (const ValueId value : values)
        if (value != no_value) used[index(graph.at(value).storage)] = true;
    }
  }
  for (std::size_t i = 0; i < used.size(); ++i)
    if (!used[i]) graph.storages[i] = {.bytes = graph.storages[i].bytes};
}

}  // namespace

Result<Graph> cut_stage(const Graph& graph, const std::map<std::string, int>& stage_of, int stage,
                        int stages) {
  StageAssignment assignment(graph, stage_of, stages);
  TESON_TRY_VOID(assignment.run());
  Graph own{.storages = graph.storages,
            .values = graph.values,
            .outputs = graph.outputs,
            .target = graph.target};
  const auto add_nodes = [&](std::size_t begin, std::size_t end) {
    for (std::size_t place = begin; place < end; ++place) {
      if (const int its = assignment.stage_of(place); its == stage || its == no_stage)
        own.nodes.push_back(graph.nodes[place]);
    }
  };
  std::size_t turn = graph.nodes.size();
  while (turn > 0 && graph.nodes[turn - 1].phase == Phase::backward)
    --turn;
  add_transfers(own, /*sends=*/false, Phase::forward, assignment.crossing(stage, Phase::forward));
  add_nodes(0, turn);
  add_transfers(own, /*sends=*/true, Phase::forward,
                assignment.crossing(stage + 1, Phase::forward));
  add_transfers(own, /*sends=*/false, Phase::backward,
                assignment.crossing(stage + 1, Phase::backward));
  add_nodes(turn, graph.nodes.size());
  add_transfers(own, /*sends=*/true, Phase::backward, assignment.crossing(stage, Phase::backward));
  if (stage + 1 < stages) add_zero_loss(own, Phase::backward);
  remove_unread(own);
  sort_nodes(own);
  forget_unused(own);
  if (stages > 1 &&
      std::ranges::all_of(own.nodes, [](const Node& node) { return node.adds_to.empty(); }))
    return fail(ErrorKind::invalid, "stage {} has nothing to train; use fewer", stage);
  return own;
}

Result<StageGraphs> split_stage(Graph stage) {
  StageGraphs split;
  StageTransfers& transfers = split.transfers;
  const auto save = [&](Storage& storage) {
    if (storage.place != Place::plan) return;
    storage.place = Place::saved;
    storage.position = transfers.saved_bytes;
    transfers.saved_bytes += round_up(storage.bytes, gpu_alignment);
  };
  std::size_t turn = 0;
  for (std::size_t place = 0; place < stage.nodes.size(); ++place) {
    Node& node = stage.nodes[place];
    const bool sends = node.name() == "mesh::send", is_forward = node.phase == Phase::forward;
    if (!sends && node.name() != "mesh::receive") continue;
    const Value& value = stage.at(sends ? node.arguments[0].values[0] : node.results[0]);
    Storage& storage = stage.storages[index(value.storage)];
    save(storage);
    const auto offset = value.offset * element_bytes(value.dtype);
    if (storage.place != Place::saved || offset % 4 != 0)
      return fail(ErrorKind::invalid,
                  "a copy of a parameter would cross between stages; use cluster.shards");
    auto& ranges = is_forward ? (sends ? transfers.activations_out : transfers.activations_in)
                              : (sends ? transfers.gradients_out : transfers.gradients_in);
    ranges.push_back({storage.position + offset,
                      round_up(static_cast<std::int64_t>(bytes_of(value)) - offset, 4)});
    if (sends && is_forward) turn = place + 1;
    node = {};
  }
  const std::vector<Lifetime> lives = lifetimes(stage);
  for (std::size_t i = 0; i < lives.size(); ++i) {
    if (std::cmp_less(lives[i].first, turn) && std::cmp_greater_equal(lives[i].last, turn))
      save(stage.storages[i]);
  }
  const auto part = [&](std::size_t begin, std::size_t end, std::optional<Phase> phase) {
    Graph graph{.storages = stage.storages,
                .values = stage.values,
                .outputs = stage.outputs,
                .target = stage.target};
    for (Node& node : std::span(stage.nodes).subspan(begin, end - begin)) {
      node.phase = phase.value_or(node.phase);
      if (!node.empty()) graph.nodes.push_back(std::move(node));
    }
    if (phase == Phase::forward) add_zero_loss(graph, Phase::forward);
    forget_unused(graph);
    return graph;
  };
  if (turn > 0) split.forward = part(0, turn, Phase::forward);
  split.backward =
      part(turn, stage.nodes.size(), turn > 0 ? std::optional(Phase::backward) : std::nullopt);
  return split;
}

}  // namespace teson::graph

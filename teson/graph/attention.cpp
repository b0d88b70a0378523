#include <algorithm>
#include <bit>
#include <cmath>
#include <iterator>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/base/check.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/working_memory.h"
#include "teson/graph/loops.h"
#include "teson/graph/parallel_for.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// How many tasks share one head of keys and values. Grouped-query attention on a small batch has
// too few heads for many threads, or an odd number. It depends on the sizes alone, like the bits.
std::int64_t parts_of(const Value& keys) {
  constexpr std::int64_t tasks_wanted = 16, parts_max = 8, queries_min = 256;
  const std::int64_t parts =
      std::min(tasks_wanted / (keys.sizes[0] * keys.sizes[1]), keys.sizes[2] / queries_min);
  return static_cast<std::int64_t>(
      std::bit_floor(static_cast<std::uint64_t>(std::clamp<std::int64_t>(parts, 1, parts_max))));
}

// A part of one key/value head over one document. An unpacked sequence is a single document.
struct Task {
  std::int64_t sequence, head, query_head;
  std::int64_t begin;  // the document's offset in the sequence
  AttentionShape shape;
  float* memory;
};

struct Options {
  double scale = 0;
  std::int64_t window = 0;
  // The kernel's last argument, if it has documents: int64 [batch, positions], 0 where one starts.
  std::optional<Value> positions;
  // The argument before it, with dropout: bool [batch, heads, queries, keys].
  std::optional<Value> kept;
  double dropout = 0;
};

// A value [batch, heads, positions, size], or without the last one.
struct Heads {
  explicit Heads(const Value& value)
      : batch(value.strides[0]), strides{value.strides[1], value.strides[2]} {}
  std::int64_t batch;
  HeadStrides strides;

  template <typename T>
  T* at(T* values, const Task& task, std::int64_t head) const {
    return values + task.sequence * batch + head * strides.head + task.begin * strides.position;
  }
};

// What both directions share: the cut into tasks, each for a part of a head of keys and values.
class AttentionKernel : public Kernel {
 public:
  AttentionKernel(const Loops& loops, const Value& queries, const Value& keys,
                  const Options& options)
      : loops_(loops),
        batch_(queries.sizes[0]),
        kv_heads_(keys.sizes[1]),
        positions_(options.positions) {
    shape_.length = queries.sizes[2];
    shape_.size = queries.sizes[3];
    shape_.group = queries.sizes[1] / kv_heads_;
    shape_.scale = static_cast<float>(options.scale);
    shape_.window = options.window;
    shape_.parts = parts_of(keys);
    if (!options.kept) return;
    kept_.emplace(*options.kept);
    shape_.kept_strides = kept_->strides;
    shape_.kept_scale = static_cast<float>(1 / (1 - options.dropout));
  }

 protected:
  /// Calls work(task) for every task. `from`: the kernel's arguments.
  template <typename Work>
  void each_task(bool backward, std::span<const void* const> from, Work work) const {
    const std::int64_t floats = loops_.attention_memory(shape_, backward);
    parallel_for(batch_ * kv_heads_ * shape_.parts, 1, [&](std::int64_t begin, std::int64_t end) {
      auto* const memory = reinterpret_cast<float*>(
          working_memory(static_cast<std::size_t>(floats) * sizeof(float)));
      for (std::int64_t index = begin; index < end; ++index) {
        const std::int64_t whole = index / shape_.parts, head = whole % kv_heads_;
        Task task{whole / kv_heads_, head, head * shape_.group, 0, shape_, memory};
        task.shape.part = index % shape_.parts;
        for (; task.begin < shape_.length; task.begin += task.shape.length) {
          task.shape.length = document_end(task, from) - task.begin;
          if (kept_) {
            const auto* const kept = static_cast<const std::uint8_t*>(from[from.size() - 2]);
            task.shape.kept = kept_->at(kept, task, task.query_head) + task.begin;
          }
          work(task);
        }
      }
    });
  }

  std::int64_t document_end(const Task& task, std::span<const void* const> from) const {
    if (!positions_) return shape_.length;
    const std::int64_t* const row =
        static_cast<const std::int64_t*>(from.back()) + task.sequence * positions_->strides[0];
    std::int64_t end = task.begin + 1;
    while (end < shape_.length && row[end * positions_->strides[1]] != 0)
      ++end;
    return end;
  }

  const Loops& loops_;
  std::int64_t batch_, kv_heads_;
  std::optional<Value> positions_;
  std::optional<Heads> kept_;
  AttentionShape shape_;
};

const float* input(std::span<const void* const> arguments, std::size_t index) {
  return static_cast<const float*>(arguments[index]);
}

float* output(std::span<void* const> results, std::size_t index) {
  return static_cast<float*>(results[index]);
}

// (queries, keys, values) -> (mixed, log sums)
class ForwardKernel final : public AttentionKernel {
 public:
  ForwardKernel(const Loops& loops, const Graph& graph, std::span<const ValueId> from,
                std::span<const ValueId> to, const Options& options)
      : AttentionKernel(loops, graph.at(from[0]), graph.at(from[1]), options),
        queries_(graph.at(from[0])),
        keys_(graph.at(from[1])),
        values_(graph.at(from[2])),
        mixed_(graph.at(to[0])),
        log_sums_(graph.at(to[1])) {
    shape_.queries = queries_.strides;
    shape_.keys = keys_.strides;
    shape_.values = values_.strides;
    shape_.mixed = mixed_.strides;
    shape_.log_sums = log_sums_.strides;
  }
  std::string name() const override { return "attention"; }

  void run(std::span<const void* const> from, std::span<void* const> to) override {
    each_task(false, from, [&](const Task& task) {
      loops_.attention_forward(
          task.shape,
          {queries_.at(input(from, 0), task, task.query_head),
           keys_.at(input(from, 1), task, task.head), values_.at(input(from, 2), task, task.head),
           mixed_.at(output(to, 0), task, task.query_head),
           log_sums_.at(output(to, 1), task, task.query_head)},
          task.memory);
    });
  }

 private:
  Heads queries_, keys_, values_, mixed_, log_sums_;
};

// (gradient of mixed, queries, keys, values, mixed, log sums) -> gradients of queries, keys, values
// With several parts, two scratch results follow: the partial gradients of keys and of values.
class BackwardKernel final : public AttentionKernel {
 public:
  BackwardKernel(const Loops& loops, const Graph& graph, std::span<const ValueId> from,
                 std::span<const ValueId> to, const Options& options)
      : AttentionKernel(loops, graph.at(from[1]), graph.at(from[2]), options) {
    for (const ValueId value : from)
      from_.emplace_back(graph.at(value));
    for (const ValueId value : to)
      to_.emplace_back(graph.at(value));
    shape_.mixed_gradient = from_[0].strides;
    shape_.queries = from_[1].strides;
    shape_.keys = from_[2].strides;
    shape_.values = from_[3].strides;
    shape_.mixed = from_[4].strides;
    shape_.log_sums = from_[5].strides;
    shape_.query_gradient = to_[0].strides;
    shape_.key_gradient = to_[to_.size() - 2].strides;
    shape_.value_gradient = to_.back().strides;
  }
  std::string name() const override { return "attention_backward"; }

  void run(std::span<const void* const> from, std::span<void* const> to) override {
    each_task(true, from, [&](const Task& task) {
      const auto read = [&](std::size_t i, std::int64_t which) {
        return from_[i].at(input(from, i), task, which);
      };
      const auto write = [&](std::size_t i, std::int64_t which) {
        return to_[i].at(output(to, i), task, which);
      };
      const std::int64_t part = task.head * shape_.parts + task.shape.part;
      loops_.attention_backward(
          task.shape,
          {read(0, task.query_head), read(1, task.query_head), read(2, task.head),
           read(3, task.head), read(4, task.query_head), read(5, task.query_head),
           write(0, task.query_head), write(to.size() - 2, part), write(to.size() - 1, part)},
          task.memory);
    });
    if (shape_.parts == 1) return;
    add_parts(to, 3, 1);
    add_parts(to, 4, 2);
  }

 private:
  void add_parts(std::span<void* const> to, std::size_t parts, std::size_t sum) const {
    constexpr std::int64_t rows_min = 256;
    const std::int64_t length = shape_.length, size = shape_.size;
    const auto add_rows = [&](std::int64_t begin, std::int64_t end) {
      for (std::int64_t row = begin; row < end; ++row) {
        const std::int64_t head = row / length % kv_heads_;
        const Task task{.sequence = row / length / kv_heads_, .begin = row % length};
        float* const total = to_[sum].at(output(to, sum), task, head);
        std::fill_n(total, size, 0.0F);
        for (std::int64_t part = 0; part < shape_.parts; ++part) {
          const float* term = to_[parts].at(output(to, parts), task, head * shape_.parts + part);
          for (std::int64_t i = 0; i < size; ++i)
            total[i] += term[i];
        }
      }
    };
    parallel_for(batch_ * kv_heads_ * length, rows_min, add_rows);
  }

  std::vector<Heads> from_, to_;
};

// Whether it is one of the operators of model/document_attention.h.
bool has_documents(const Node& node) {
  return node.name().starts_with("teson::document_attention");
}

bool has_dropout(const Node& node) {
  return has_documents(node) && !node.argument("kept").is_none();
}

bool is_plain_causal(const Node& node) {
  if (has_documents(node)) return true;
  return node.argument("attn_mask").is_none() && node.argument("is_causal").constant.toBool() &&
         node.argument("dropout_p").constant.toDouble() == 0;
}

// Whether our kernels compute what this node does: `tensors` and then the results are all fp32 or
// bf16 and without gaps in a head.
bool fits(const Graph& graph, const Node& node, std::size_t tensors, std::size_t queries) {
  std::vector<ValueId> values = node.results;
  for (std::size_t i = 0; i < tensors; ++i)
    values.push_back(node.arguments[i].is_constant() ? no_value : node.arguments[i].values[0]);
  for (const ValueId value : values) {
    if (value == no_value) return false;
    const Value& found = graph.at(value);
    if (found.dtype != at::kFloat && found.dtype != at::kBFloat16) return false;
    if (found.sizes.size() == 4 && found.strides[3] != 1 && found.sizes[3] != 1) return false;
  }
  const Value& query = graph.at(node.arguments[queries].values[0]);
  const Value& key = graph.at(node.arguments[queries + 1].values[0]);
  return is_plain_causal(node) && query.sizes[2] == key.sizes[2] &&
         query.sizes[1] % key.sizes[1] == 0 && query.elements() > 0;
}

// Takes the place of a node. What that has in bf16 is converted by copies, which `fuse` makes part
// of their neighbours.
class Replacement {
 public:
  Replacement(Graph& graph, const Node& node, std::size_t tensors) : graph_(graph), node_(node) {
    for (std::size_t i = 0; i < tensors; ++i) {
      const ValueId value = node.arguments[i].values[0];
      from.push_back(in_fp32(value));
      if (from.back() != value) before_.push_back(copy(value, from.back()));
    }
    for (const ValueId result : node.results) {
      to.push_back(in_fp32(result));
      if (to.back() != result) after_.push_back(copy(to.back(), result));
    }
  }

  void put(std::shared_ptr<Kernel> kernel, std::vector<Node>& nodes) && {
    std::ranges::move(before_, std::back_inserter(nodes));
    Node ours = made_for(node_);
    ours.kernel = std::move(kernel);
    for (const ValueId value : from)
      ours.arguments.push_back(Argument::of(value));
    if (has_dropout(node_)) ours.arguments.push_back(node_.argument("kept"));
    if (has_documents(node_)) ours.arguments.push_back(node_.argument("positions"));
    ours.results = to;
    nodes.push_back(std::move(ours));
    std::ranges::move(after_, std::back_inserter(nodes));
  }

  std::vector<ValueId> from, to;

 private:
  static Node made_for(const Node& node) {
    Node made;
    made.phase = node.phase;
    made.module = node.module;
    made.source = node.source;
    return made;
  }

  ValueId in_fp32(ValueId value) {
    if (graph_.at(value).dtype == at::kFloat) return value;
    return graph_.add_value(std::vector(graph_.at(value).sizes), at::kFloat);
  }

  Node copy(ValueId original, ValueId result) const {
    Node made = made_for(node_);
    made.op = find_operator("aten::_to_copy");
    const c10::IValue none;
    made.arguments = {Argument::of(original),
                      Argument::number(static_cast<std::int64_t>(graph_.at(result).dtype)),
                      Argument::number(none),
                      Argument::number(none),
                      Argument::number(none),
                      Argument::number(false),
                      Argument::number(none)};
    made.results = {result};
    return made;
  }

  Graph& graph_;
  const Node& node_;
  std::vector<Node> before_, after_;
};

Options options_of(const Graph& graph, const Node& node, std::size_t queries) {
  const std::int64_t size = graph.at(node.arguments[queries].values[0]).sizes[3];
  Options options;
  options.scale = 1 / std::sqrt(static_cast<double>(size));
  if (has_documents(node)) {
    options.window = node.argument("window").constant.toInt();
    options.positions = graph.at(node.argument("positions").values[0]);
    if (has_dropout(node)) options.kept = graph.at(node.argument("kept").values[0]);
    options.dropout = node.argument("dropout").constant.toDouble();
  } else if (const c10::IValue& scale = node.argument("scale").constant; !scale.isNone()) {
    options.scale = scale.toDouble();
  }
  return options;
}

}  // namespace

bool attention(Graph& graph) {
  const Loops* const fast = loops();
  if (fast == nullptr) return false;
  bool changed = false;
  std::vector<Node> nodes;
  for (Node& node : graph.nodes) {
    const bool forward = node.name() == "aten::_scaled_dot_product_flash_attention_for_cpu" ||
                         node.name() == "teson::document_attention";
    const bool backward =
        node.name() == "aten::_scaled_dot_product_flash_attention_for_cpu_backward" ||
        node.name() == "teson::document_attention_backward";
    const std::size_t tensors = forward ? 3 : 6, queries = forward ? 0 : 1;
    if (!(forward || backward) || !fits(graph, node, tensors, queries)) {
      nodes.push_back(std::move(node));
      continue;
    }
    const Options options = options_of(graph, node, queries);
    Replacement ours(graph, node, tensors);
    std::shared_ptr<Kernel> kernel;
    if (forward) {
      kernel = std::make_shared<ForwardKernel>(*fast, graph, ours.from, ours.to, options);
    } else {
      std::vector<std::int64_t> sizes = graph.at(ours.from[2]).sizes;
      if (const std::int64_t parts = parts_of(graph.at(ours.from[2])); parts > 1) {
        sizes[1] *= parts;
        ours.to.push_back(graph.add_value(sizes, at::kFloat));
        ours.to.push_back(graph.add_value(sizes, at::kFloat));
      }
      kernel = std::make_shared<BackwardKernel>(*fast, graph, ours.from, ours.to, options);
    }
    std::move(ours).put(std::move(kernel), nodes);
    changed = true;
  }
  graph.nodes = std::move(nodes);
  return changed;
}

}  // namespace teson::graph

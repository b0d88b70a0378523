#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "teson/plan/sharding.h"

namespace teson::graph {

/// A lane as a graph: the forward and backward pass of one microbatch as a list of calls on values
/// whose shapes, strides and types are all known. A value is written once. capture.h makes a graph,
/// passes change it, executor.h runs it.

/// Index into Graph::values.
using ValueId = std::int32_t;
inline constexpr ValueId no_value = -1;

/// Whose memory a storage is.
enum class Place : std::uint8_t {
  plan,       ///< the executor's, from the node that writes it to the last one that reads it
  input,      ///< given with every run, such as the tokens
  parameter,  ///< a view of the weights
  gradient,   ///< of a parameter: a view of the lane's buffer, to which nodes add
  constant,   ///< a tensor that the capture met, such as rotary tables
  saved,      ///< lent for a run: a microbatch's own in a pipeline stage, or see gpu::save_in_shard
};

/// Memory that one or several values are views of.
struct Storage {
  Place place = Place::plan;
  std::int64_t bytes = 0;
  std::int64_t position = 0;  ///< bytes from the start of the flat array, or of saved memory
  std::string name;           ///< of an input, parameter or gradient
  at::Tensor constant;        ///< of a constant: the tensor itself, kept alive by this
};

/// How many bytes an element of this type has.
inline std::int64_t element_bytes(at::ScalarType dtype) {
  return static_cast<std::int64_t>(c10::elementSize(dtype));
}

/// A tensor without its contents. Sizes, strides and offset are in elements.
struct Value {
  std::vector<std::int64_t> sizes, strides;
  std::int64_t offset = 0;  ///< of the first element in its storage
  at::ScalarType dtype = at::kFloat;
  std::int32_t storage = 0;  ///< index into Graph::storages

  std::int64_t elements() const;
  /// Row-major without gaps.
  bool contiguous() const;
};

/// An argument of a libtorch operator.
struct Argument {
  std::vector<ValueId> values;  ///< one for a tensor; all of a list, no_value where it has none
  bool list = false;
  c10::IValue constant;  ///< of an argument that is no tensor: a number, a list of sizes, none

  static Argument of(ValueId value) { return {.values = {value}, .list = false, .constant = {}}; }
  static Argument number(c10::IValue value) {
    return {.values = {}, .list = false, .constant = std::move(value)};
  }
  bool is_constant() const { return values.empty() && !list; }
  /// Left out.
  bool is_none() const;
};

/// A computation of our own that takes the place of operators. Made for the shapes of its node's
/// values, and holds whatever numbers it needs. Unless its node is `random`, it must be a function
/// of its arguments alone. It gives the same bits for any number of threads.
class Kernel {
 public:
  virtual ~Kernel() = default;
  /// For people: "attention".
  virtual std::string name() const = 0;
  /// `arguments` and `results`: the first element of each value of the node, in the node's order.
  /// Results never overlap arguments, and begin with arbitrary contents. May use parallel_for.h.
  virtual void run(std::span<const void* const> arguments, std::span<void* const> results) = 0;
};

enum class Phase : std::uint8_t { forward, backward };

/// A step in the life of a sharded bucket: see collectives.h. The executor points the bucket's
/// parameters or gradients into the slot, and leaves communication to its Observer.
struct Collective {
  using Kind = plan::BucketStep;
  Kind kind = Kind::all_gather;
  std::size_t bucket = 0;
  std::int64_t begin = 0, end = 0;  ///< elements of the flat arrays
  ValueId slot = no_value;          ///< the bucket's memory; none if it lies in a whole array
};

/// One call: of a libtorch operator, a Kernel or a Collective; exactly one of them is set.
struct Node {
  std::optional<c10::OperatorHandle> op;
  std::shared_ptr<Kernel> kernel;
  /// Of an operator: as its schema has them. Of a kernel: values only.
  std::vector<Argument> arguments;
  /// Lists of tensors are laid out flat. no_value: undefined, or what was known by another value.
  std::vector<ValueId> results;
  /// Gradients that this node adds to, instead of results or beside them. An operator has them
  /// among its arguments too; a kernel finds them after its results.
  std::vector<ValueId> adds_to;
  /// Draws random numbers, or is a pipeline transfer: stays, once, and in the order of the others.
  bool random = false;

  Phase phase = Phase::forward;
  std::string module;  ///< "model.layers.0.mlp"
  std::string source;  ///< of a backward node: what it differentiates, "MmBackward0"
  std::optional<Collective> collective;

  /// "aten::mm" or the kernel's name; "nothing" for a node that a pass has emptied.
  std::string name() const;
  /// Of an operator, by the name in its schema; null if it has none of that name.
  const Argument* find_argument(std::string_view name) const;
  const Argument& argument(std::string_view name) const;
  bool empty() const { return !op && !kernel && !collective; }
};

/// A value that is read after the run.
struct Output {
  std::string name;
  ValueId value = no_value;
};

/// What the passes compile for. The only Kernel in a graph for `gpu` is gpu::GpuRegion.
enum class Target : std::uint8_t { cpu, gpu };

struct Graph {
  std::vector<Storage> storages;
  std::vector<Value> values;
  std::vector<Node> nodes;
  std::vector<Output> outputs;  ///< "loss"
  Target target = Target::cpu;

  const Storage& storage_of(ValueId value) const {
    return storages[static_cast<std::size_t>(at(value).storage)];
  }
  const Value& at(ValueId value) const { return values[static_cast<std::size_t>(value)]; }

  /// A new value in a storage of its own, row-major; for what a kernel writes. One that no node
  /// reads is scratch memory of the node that has it as a result.
  ValueId add_value(std::vector<std::int64_t> sizes, at::ScalarType dtype);
};

/// The tensors among a node's arguments, in order.
std::vector<ValueId> operands_of(const Node& node);

/// Which node makes each value, by place in Graph::nodes; -1: none.
std::vector<std::int32_t> makers(const Graph& graph);

/// Whether a node only looks at an argument's memory in another way. It costs nothing at run time.
bool is_view(const Graph& graph, const Node& node);

/// Puts `node` in the place of a group of nodes, given by their places in graph.nodes. The others
/// become empty, so places stay what they are until the pass ends; then the runner sorts nodes by
/// who needs whom. The caller makes sure that no node outside both needs the group and is needed by
/// it. Module, phase and source of `node` are taken from the group's last one where not set.
void replace_group(Graph& graph, std::span<const std::size_t> group, Node node);

/// Removes empty nodes and orders the others so that each comes after those it needs, else as they
/// are. False if nodes need each other in a circle; the graph is then as before.
bool sort_nodes(Graph& graph);

/// "f32[2, 128, 256]"
std::string to_string(const Value& value);
/// One line: results, name, arguments. "%12 f32[256, 96] = aten::mm(%10, %11)"
std::string to_string(const Graph& graph, const Node& node);
/// All nodes whose module is `module` or lies within it, under a line for each change of module and
/// phase. Empty: the whole graph.
std::string to_string(const Graph& graph, std::string_view module = {});

}  // namespace teson::graph

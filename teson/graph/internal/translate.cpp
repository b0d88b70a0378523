#include "teson/graph/internal/translate.h"

#include <string>
#include <string_view>
#include <unordered_map>

#include <ATen/core/Reduction.h>

#include "teson/graph/internal/index.h"

namespace teson::graph {
namespace {

using Variable = RegionInMaking::Variable;
using Shape = std::vector<std::int64_t>;
constexpr Variable no_variable = RegionInMaking::no_variable;

// The arguments of a node, as the functions below want them.
class Arguments {
 public:
  Arguments(RegionInMaking& region, const Node& node)
      : region_(region), node_(node), shape_(region.graph.at(node.results[0]).sizes) {}

  // An argument as a variable, repeated to the sizes of the node's result or to `shape`.
  Variable operator[](std::size_t i) { return read(i, shape_); }
  Variable read(std::size_t i, const Shape& shape) {
    const Argument& argument = node_.arguments[i];
    if (argument.is_constant()) return constant(number(i));
    const Node* const maker = maker_of(i);
    if (maker != nullptr && maker->name() == "aten::ones_like" &&
        is_computed_by_readers(region_.graph, *maker))
      return constant(1);
    return region_.read(argument.values[0], shape);
  }
  Variable columns(std::size_t i) { return region_.read_columns(node_.arguments[i].values[0]); }
  // The mask that an argument is: 1 or 0. Masks themselves are never kept.
  Variable mask(std::size_t i) {
    const Node* const maker = maker_of(i);
    if (maker == nullptr || maker->name() != "aten::eq.Scalar") return no_variable;
    Arguments of(region_, *maker);
    return apply(Operation::equal, {region_.read(maker->arguments[0].values[0], shape_), of[1]});
  }

  double number(std::size_t i) const {
    const c10::IValue& value = node_.arguments[i].constant;
    return value.isTensor() ? value.toTensor().item<double>() : value.toScalar().toDouble();
  }
  std::int64_t integer(std::size_t i) const { return node_.arguments[i].constant.toInt(); }
  bool is_none(std::size_t i) const { return node_.arguments[i].is_none(); }
  std::string_view text(std::size_t i) const { return node_.arguments[i].constant.toStringView(); }
  Shape list(std::size_t i) const { return node_.arguments[i].constant.toIntVector(); }

  const Shape& shape() const { return shape_; }
  const Shape& sizes(std::size_t i) const {
    return region_.graph.at(node_.arguments[i].values[0]).sizes;
  }
  bool is_last(std::int64_t dimension, std::size_t of) const {
    const auto last = static_cast<std::int64_t>(sizes(of).size()) - 1;
    return dimension == last || dimension == -1;
  }

  Variable constant(double value) { return region_.builder.constant(static_cast<float>(value)); }
  Variable apply(Operation operation, std::initializer_list<Variable> operands,
                 std::int64_t shift = 0) {
    return region_.builder.apply(operation, operands, shift);
  }

 private:
  const Node* maker_of(std::size_t i) const {
    if (node_.arguments[i].is_constant()) return nullptr;
    const std::int32_t place = region_.makers[index(node_.arguments[i].values[0])];
    return place < 0 ? nullptr : &region_.graph.nodes[static_cast<std::size_t>(place)];
  }

  RegionInMaking& region_;
  const Node& node_;
  Shape shape_;
};

using enum Operation;

Variable power(Arguments& of) {
  const double exponent = of.number(1);
  const Variable base = of[0];
  if (exponent == 1) return base;
  if (exponent != 2 && exponent != 3) return no_variable;
  const Variable square = of.apply(multiply, {base, base});
  return exponent == 2 ? square : of.apply(multiply, {square, base});
}

// The sum over the last dimension, or over all others.
Variable sum(Arguments& of) {
  const Shape& sizes = of.sizes(0);
  const Shape dimensions = of.list(1);
  const bool keeps = of.shape().size() == sizes.size();
  if (dimensions.size() == 1 && of.is_last(dimensions[0], 0) && keeps)
    return of.apply(row_sum, {of.read(0, sizes)});
  if (dimensions.size() + 1 != sizes.size() || sizes.size() < 2) return no_variable;
  for (std::size_t i = 0; i < dimensions.size(); ++i)
    if (dimensions[i] != static_cast<std::int64_t>(i)) return no_variable;
  return of.apply(column_sum, {of.read(0, sizes)});
}

Variable length(Arguments& of) {
  const bool rows = !of.is_none(2) && of.list(2).size() == 1 && of.is_last(of.list(2)[0], 0) &&
                    of.shape().size() == of.sizes(0).size();
  if (!rows || of.number(1) != 2) return no_variable;
  const Variable x = of.read(0, of.sizes(0));
  return of.apply(square_root, {of.apply(row_sum, {of.apply(multiply, {x, x})})});
}

Variable rolled(Arguments& of) {
  const Shape shifts = of.list(1), dimensions = of.list(2);
  if (dimensions.size() != 1 || !of.is_last(dimensions[0], 0)) return no_variable;
  const std::int64_t columns = of.shape().back();
  return of.apply(roll, {of[0]}, (shifts[0] % columns + columns) % columns);
}

// g · s · (1 + x · (1 - s)), where s = sigmoid(x)
Variable silu_backward(Arguments& of) {
  const Variable x = of[1], one = of.constant(1), s = of.apply(sigmoid, {x});
  const Variable slope = of.apply(multiply_add, {one, x, of.apply(subtract, {one, s})});
  return of.apply(multiply, {of[0], of.apply(multiply, {s, slope})});
}

// GELU's tanh approximation is x · sigmoid(x · (a + b · x²)).
constexpr double gelu_a = 1.5957691216057308, gelu_b = 0.044715 * gelu_a;  // a = √(8 / π)

Variable gelu_gate(Arguments& of, Variable x, Variable square) {
  const Variable factor =
      of.apply(multiply_add, {of.constant(gelu_a), of.constant(gelu_b), square});
  return of.apply(sigmoid, {of.apply(multiply, {x, factor})});
}

Variable gelu(Arguments& of) {
  if (of.text(1) != "tanh") return no_variable;
  const Variable x = of[0];
  return of.apply(multiply, {x, gelu_gate(of, x, of.apply(multiply, {x, x}))});
}

// g · (s + s · (1 - s) · x · (a + 3b · x²)), where s is the gate
Variable gelu_backward(Arguments& of) {
  if (of.text(2) != "tanh") return no_variable;
  const Variable x = of[1], square = of.apply(multiply, {x, x}), s = gelu_gate(of, x, square);
  const Variable spread = of.apply(multiply, {s, of.apply(subtract, {of.constant(1), s})});
  const Variable factor =
      of.apply(multiply_add, {of.constant(gelu_a), of.constant(3 * gelu_b), square});
  const Variable slope = of.apply(multiply_add, {s, of.apply(multiply, {spread, x}), factor});
  return of.apply(multiply, {of[0], slope});
}

Variable log_softmax(Arguments& of) {
  if (!of.is_last(of.integer(1), 0)) return no_variable;
  const Variable x = of[0], below = of.apply(subtract, {x, of.apply(row_max, {x})});
  const Variable total = of.apply(row_sum, {of.apply(exponential, {below})});
  return of.apply(subtract, {below, of.apply(logarithm, {total})});
}

// g - exp(y) · Σ g
Variable log_softmax_backward(Arguments& of) {
  if (!of.is_last(of.integer(2), 0)) return no_variable;
  const Variable gradient = of[0];
  const Variable total = of.apply(subtract, {of.constant(0), of.apply(row_sum, {gradient})});
  return of.apply(multiply_add, {gradient, of.apply(exponential, {of[1]}), total});
}

// Losses without weights of classes, summed. A target that is to be ignored is no column.
bool sums_loss(const Arguments& of, std::size_t weight) {
  return of.is_none(weight) && of.integer(weight + 1) == at::Reduction::Sum &&
         of.integer(weight + 2) < 0;
}

Variable loss(Arguments& of) {
  if (of.sizes(0).size() != 2 || of.sizes(0)[1] == 1 || !sums_loss(of, 2)) return no_variable;
  const Variable picked = of.apply(pick, {of.read(0, of.sizes(0)), of.columns(1)}, of.integer(4));
  return of.apply(column_sum, {of.apply(subtract, {of.constant(0), picked})});
}

Variable loss_backward(Arguments& of) {
  if (of.shape().size() != 2 || of.shape()[1] == 1 || !sums_loss(of, 3)) return no_variable;
  const Variable gradient = of.apply(subtract, {of.constant(0), of[0]});
  return of.apply(place, {gradient, of.columns(2)});
}

using Translation = Variable (*)(Arguments&);

// a + alpha · b
Variable sum_of_two(Arguments& of) {
  return of.number(2) == 1 ? of.apply(add, {of[0], of[1]})
                           : of.apply(multiply_add, {of[0], of[1], of[2]});
}

Variable product(Arguments& of) {
  return of.apply(multiply, {of[0], of[1]});
}

Variable quotient(Arguments& of) {
  return of.apply(divide, {of[0], of[1]});
}

const std::unordered_map<std::string, Translation>& translations() {
  static const auto* const all = new std::unordered_map<std::string, Translation>{
      {"aten::add.Tensor", sum_of_two},
      {"aten::add.Scalar", sum_of_two},
      {"aten::mul.Tensor", product},
      {"aten::mul.Scalar", product},
      {"aten::div.Tensor", quotient},
      {"aten::div.Scalar", quotient},
      {"aten::addcmul",
       [](Arguments& of) {
         return of.number(3) == 1 ? of.apply(multiply_add, {of[0], of[1], of[2]}) : no_variable;
       }},
      {"aten::rsqrt",
       [](Arguments& of) {
         return of.apply(divide, {of.constant(1), of.apply(square_root, {of[0]})});
       }},
      {"aten::masked_fill.Scalar",
       [](Arguments& of) {
         const Variable mask = of.mask(1);
         return mask == no_variable ? mask : of.apply(select, {mask, of[2], of[0]});
       }},
      {"aten::silu",
       [](Arguments& of) {
         const Variable x = of[0];
         return of.apply(multiply, {x, of.apply(sigmoid, {x})});
       }},
      {"aten::_to_copy", [](Arguments& of) { return of[0]; }},
      {"aten::pow.Tensor_Scalar", power},
      {"aten::sum.dim_IntList", sum},
      {"aten::linalg_vector_norm", length},
      {"aten::roll", rolled},
      {"aten::silu_backward", silu_backward},
      {"aten::gelu", gelu},
      {"aten::gelu_backward", gelu_backward},
      {"aten::_log_softmax", log_softmax},
      {"aten::_log_softmax_backward_data", log_softmax_backward},
      {"aten::nll_loss_forward", loss},
      {"aten::nll_loss_backward", loss_backward},
  };
  return *all;
}

}  // namespace

bool is_computed_by_readers(const Graph& graph, const Node& node) {
  if (node.name() == "aten::ones_like") return graph.at(node.results[0]).elements() == 1;
  return node.name() == "aten::eq.Scalar";
}

Variable RegionInMaking::add(const Node& node) {
  if (!node.op || node.results.empty() || node.results[0] == no_value) return no_variable;
  const auto found = translations().find(node.name());
  if (found == translations().end()) return no_variable;
  Arguments arguments(*this, node);
  return found->second(arguments);
}

}  // namespace teson::graph

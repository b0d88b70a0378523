#pragma once

#include <cstdint>
#include <initializer_list>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "teson/graph/graph.h"
#include "teson/graph/loops.h"

namespace teson::graph {

/// What a region computes. CPUs run it with precompiled loops, and GPUs as a generated kernel.
struct RegionDescription {
  using Variable = std::int32_t;  ///< index into `arrays`
  enum class Source : std::uint8_t { argument, result, constant, temporary, column_sum };
  struct Array {
    Source source;
    TileArray::Kind kind;
    std::size_t index = 0;    ///< of the argument or result
    float number = 0;         ///< of a constant
    std::int64_t item = 4;    ///< bytes of an element
    std::int64_t offset = 0;  ///< of the first element in its storage
    /// Of the dimensions above the columns; strides in elements.
    std::vector<std::int64_t> sizes, strides;

    /// Elements from the first row to this one.
    std::int64_t offset_of(std::int64_t row) const {
      std::int64_t elements = 0;
      for (std::size_t i = sizes.size(); i-- > 0; row /= sizes[i])
        elements += row % sizes[i] * strides[i];
      return elements;
    }
  };
  struct Step {
    Operation operation;
    std::vector<Variable> operands;
    Variable result;
    std::int64_t shift;
  };
  struct Sum {
    Variable variable;
    bool adds;          ///< to a gradient
    std::size_t index;  ///< of the result or gradient
  };

  std::int64_t rows, columns;
  std::vector<Array> arrays;
  std::vector<Step> steps;
  std::vector<Sum> sums;
  std::size_t arguments, results, gradients;  ///< of the node, without its scratch memory

  std::int64_t width_of(const Array& array) const {
    return array.kind == TileArray::Kind::full ? columns : 1;
  }
  /// Among the results of Kernel::run, where gradients follow the scratch memory.
  std::size_t place_of(const Sum& sum) const { return sum.index + (sum.adds ? results + 1 : 0); }
};

/// Puts together a region: many element-wise operations, and sums of rows and columns, as one
/// kernel. It works on a few rows at a time, small enough to stay in the processor's cache, and
/// calls a loop that is compiled already for each operation. A region has `rows` · `columns`
/// elements. Besides full arrays there are such with one number a row, and constants.
///
/// Sums are taken in an order that follows from the sizes alone. Everything is computed in fp32;
/// bf16 is converted when it is read and written.
class RegionBuilder {
 public:
  using Variable = RegionDescription::Variable;

  RegionBuilder(std::int64_t rows, std::int64_t columns);

  /// Whether a region can read or write a value: known type, columns without gaps.
  static bool fits(const Value& value);

  /// The node's next argument, repeated as libtorch does to have the sizes `shape`. Those make
  /// `rows` rows, of `columns` numbers or of one.
  Variable input(const Value& value, std::span<const std::int64_t> shape);
  Variable constant(float number);
  Variable apply(Operation operation, std::initializer_list<Variable> operands,
                 std::int64_t shift = 0);
  bool is_column_sum(Variable variable) const {
    return arrays_[static_cast<std::size_t>(variable)].source == Source::column_sum;
  }
  /// The node's next result. Column sums are no operands; they can only be results.
  void output(Variable variable, const Value& value);
  /// The node's next gradient to add to, by a column sum.
  void add_to(Variable sum);

  /// Floats of the node's last result, which is scratch memory; none if there are no column sums.
  std::int64_t scratch() const;
  /// `name`: for people.
  std::shared_ptr<Kernel> build(const Loops& loops, std::string name);
  RegionDescription description() const {
    return {rows_, columns_, arrays_, steps_, sums_, arguments_, results_, gradients_};
  }

 private:
  friend class Region;
  using Source = RegionDescription::Source;
  using Array = RegionDescription::Array;
  using Step = RegionDescription::Step;
  using Sum = RegionDescription::Sum;

  Array& at(Variable variable) { return arrays_[static_cast<std::size_t>(variable)]; }
  Variable add(Array array);
  Array in_memory(const Value& value, std::span<const std::int64_t> shape) const;

  std::int64_t rows_, columns_;
  std::int64_t tile_rows_, chunk_rows_;
  std::string name_;
  std::vector<Array> arrays_;
  std::vector<Step> steps_;
  std::vector<Sum> sums_;
  std::size_t arguments_ = 0, results_ = 0, gradients_ = 0;
};

}  // namespace teson::graph

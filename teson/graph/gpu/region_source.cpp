#include <algorithm>
#include <bit>
#include <map>
#include <set>
#include <string>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/cuda/arithmetic.h"
#include "teson/graph/gpu/gpu_region.h"
#include "teson/graph/internal/index.h"

namespace teson::graph::gpu {
namespace {

const char* formula_of(Operation operation) {
  using enum Operation;
  static const std::map<Operation, const char*> formulas = {
      {add, "{0} + {1}"},
      {subtract, "{0} - {1}"},
      {multiply, "{0} * {1}"},
      {divide, "{0} / {1}"},
      {multiply_add, "fmaf({1}, {2}, {0})"},
      {equal, "{0} == {1} ? 1.0F : 0.0F"},
      {select, "{0} != 0 ? {1} : {2}"},
      {square_root, "sqrtf({0})"},
      {Operation::exponential, "exponential({0})"},
      {Operation::logarithm, "logarithm({0})"},
      {Operation::sigmoid, "sigmoid({0})"},
      {from_bf16, "widen({0})"},
      {to_bf16, "narrow(round_to_bf16({0}))"},
      {Operation::round_to_bf16, "round_to_bf16({0})"},
      {place, "{2} == {1} ? {0} : 0.0F"},  // the third operand is the column
      {pick, "{2} == {1} ? {0} : 0.0F"},
      {row_sum, "{0}"},
      {row_max, "{0}"},
      {column_sum, "{0}"},
  };
  return formulas.at(operation);
}

bool reduces_row(Operation operation) {
  return operation == Operation::row_sum || operation == Operation::row_max ||
         operation == Operation::pick;
}

// A kernel sweeps over a row once for each reduction that needs an earlier one, and writes its
// results in the last sweep. A sweep computes what it needs from the arguments again, which are
// cached by then. So no row has to fit into registers, and a roll only shifts the loads.
class Emitter {
 public:
  Emitter(const RegionDescription& region, const ThreadLayout& layout)
      : region_(region),
        layout_(layout),
        makers_(region.arrays.size()),
        sweeps_before_(region.arrays.size()) {
    for (const Step& step : region.steps) {
      makers_[index(step.result)] = &step;
      int& before = sweeps_before_[index(step.result)];
      for (const Variable operand : step.operands)
        before = std::max(before, sweeps_before_[index(operand)]);
      if (reduces_row(step.operation)) ++before;
      sweeps_ = std::max(sweeps_, before + (is_full(step.result) ? 1 : 0));
    }
  }

  std::string emit() {
    std::vector<std::string> parameters(region_.arguments + region_.results);
    for (Variable variable = 0; index(variable) < region_.arrays.size(); ++variable) {
      const Array& array = at(variable);
      const bool is_read = array.source == Source::argument;
      if (!is_read && array.source != Source::result) continue;
      parameters[array.index + (is_read ? 0 : region_.arguments)] = fmt::format(
          "{}{}* __restrict__ array{}", is_read ? "const " : "", type_of(variable), variable);
      row_ += fmt::format("    auto* const row{0} = array{0}{1};\n", variable, row_offset(array));
    }
    std::ranges::replace(parameters, "", "float*");  // join_chunks writes the column sums
    if (layout_.chunk_floats > 0) parameters.emplace_back("float* __restrict__ scratch");
    for (int sweep = 0; sweep < sweeps_; ++sweep)
      emit_sweep(sweep);
    for (const Step& step : region_.steps)
      if (!is_full(step.result)) emit_result(step);
    return fmt::format(R"(({parameters}, long rows, long chunk_rows) {{
  constexpr int columns = {columns}, width = {width}, lanes = {lanes}, rounds = {rounds};
  const int lane = threadIdx.x % lanes;
  const long chunk = static_cast<long>(blockIdx.x) * {per_block} + threadIdx.x / lanes;{head}
  for (long next = chunk * chunk_rows; next < (chunk + 1) * chunk_rows; ++next) {{
    const bool is_row = next < rows;
    const long row = is_row ? next : 0;
{row}  }}
{tail}}}
)",
                       fmt::arg("parameters", fmt::format("{}", fmt::join(parameters, ", "))),
                       fmt::arg("columns", region_.columns), fmt::arg("width", layout_.width),
                       fmt::arg("lanes", layout_.lanes), fmt::arg("rounds", layout_.rounds),
                       fmt::arg("per_block", layout_.chunks_per_block()), fmt::arg("head", head_),
                       fmt::arg("row", row_), fmt::arg("tail", tail_));
  }

 private:
  using Variable = RegionDescription::Variable;
  using Array = RegionDescription::Array;
  using Source = RegionDescription::Source;
  using Step = RegionDescription::Step;

  const Array& at(Variable variable) const { return region_.arrays[index(variable)]; }
  bool is_full(Variable variable) const { return at(variable).kind == TileArray::Kind::full; }
  const char* type_of(Variable variable) const {
    return at(variable).item == 2 ? "bf16" : at(variable).item == 4 ? "float" : "long";
  }

  // Storages are aligned to at least 16 bytes.
  bool is_aligned(const Array& array, std::int64_t shift) const {
    const auto fits = [&](std::int64_t elements) { return elements % layout_.width == 0; };
    return fits(array.offset) && fits(shift) && std::ranges::all_of(array.strides, fits);
  }

  static std::string row_offset(const Array& array) {
    std::string text;
    std::int64_t inner = 1;
    for (std::size_t i = array.sizes.size(); i-- > 0; inner *= array.sizes[i]) {
      const std::string wrap = i == 0 ? "" : fmt::format(" % {}", array.sizes[i]);
      text += fmt::format(" + row / {}{} * {}", inner, wrap, array.strides[i]);
    }
    return text;
  }

  static std::string over_columns(const std::string& condition, const std::string& body) {
    return fmt::format(R"(    if ({}) {{
#pragma unroll 4
      for (int round = 0; round < rounds; ++round) {{
        const int column = (round * lanes + lane) * width;
        if (column >= columns) continue;
{}      }}
    }}
)",
                       condition, body);
  }

  // NOLINTNEXTLINE(misc-no-recursion): it follows the steps
  std::string formula(const Step& step, std::int64_t shift) {
    std::vector<std::string> operands;
    for (const Variable operand : step.operands)
      operands.push_back(value(operand, shift));
    operands.resize(3, fmt::format("unrolled<columns, {}>(column + j)", shift));
    return fmt::format(fmt::runtime(formula_of(step.operation)), operands[0], operands[1],
                       operands[2]);
  }

  // Names a variable as it is after a roll by `shift`, and defines that name on first use.
  // NOLINTNEXTLINE(misc-no-recursion): it follows the steps
  std::string value(Variable variable, std::int64_t shift = 0) {
    const Array& array = at(variable);
    if (array.source == Source::constant)
      return fmt::format("same_bits<float>({:#x}U)", std::bit_cast<std::uint32_t>(array.number));
    const Step* const step = makers_[index(variable)];
    const bool varies = is_full(variable);
    if (step != nullptr && step->operation == Operation::roll)
      return value(step->operands[0], (shift + step->shift) % region_.columns);
    std::string name =
        varies ? fmt::format("v{}_{}", variable, shift) : fmt::format("v{}", variable);
    if (!(varies ? in_sweep_ : in_row_).insert(name).second) return name;
    if (step == nullptr && varies) {
      packs_ += fmt::format(
          "        const auto {}s = load_pack<width, {}, columns, {}>(row{}, column);\n", name,
          is_aligned(array, shift), shift, variable);
    }
    const std::string computed = step != nullptr ? formula(*step, shift)
                                 : varies        ? name + "s.at[j]"
                                                 : fmt::format("load(row{})", variable);
    (varies ? element_ : row_) +=
        fmt::format("{:{}}const auto {} = {};\n", "", varies ? 10 : 4, name, computed);
    return name;
  }

  void emit_sweep(int sweep) {
    in_sweep_.clear();
    packs_ = element_ = stores_ = "";
    std::string folds;
    for (const Step& step : region_.steps) {
      if (reduces_row(step.operation) && sweeps_before_[index(step.result)] == sweep + 1)
        folds += emit_reduction(step);
      if (is_full(step.result) && sweep + 1 == sweeps_) emit_result(step);
    }
    row_ += over_columns("is_row", fmt::format("{}#pragma unroll\n        for (int j = 0; j < "
                                               "width; ++j) {{\n{}        }}\n{}",
                                               packs_, element_, stores_)) +
            folds;
  }

  // Returns what follows the sweep. With two barriers, the next reduction can reuse both arrays.
  std::string emit_reduction(const Step& step) {
    const bool is_max = step.operation == Operation::row_max;
    const std::string term = formula(step, 0), name = fmt::format("v{}", step.result);
    in_row_.insert(name);
    row_ +=
        fmt::format("    float {} = {};\n", name, is_max ? "same_bits<float>(0xFF800000U)" : "0");
    element_ += fmt::format(fmt::runtime(is_max ? "          {0} = {0} > {1} ? {0} : {1};\n"
                                                : "          {0} += {1};\n"),
                            name, term);
    if (step.operation == Operation::pick) {
      const std::string target = value(step.operands[1]);
      row_ += fmt::format(
          "    const bool target_is_a_class_or_ignored{2} = ({0} >= 0 && {0} < columns) || {0} == "
          "{1};\n    REQUIRE(target_is_a_class_or_ignored{2});\n",
          target, step.shift, step.result);
    }
    if (in_row_.insert("shares").second)
      head_ += fmt::format("\n  __shared__ float partial[{0}], shares[{0}];", layout_.threads);
    return fmt::format(R"(    partial[threadIdx.x] = {0};
    __syncthreads();
    if (lane < {2}) shares[threadIdx.x] = fold<{1}>(partial + threadIdx.x, lanes / {2}, {2});
    __syncthreads();
    {0} = fold<{1}>(shares + (threadIdx.x - lane), {2});
)",
                       name, is_max, std::min(layout_.lanes, cuda::fold_lanes));
  }

  void emit_result(const Step& step) {
    const Variable made = step.result;
    if (at(made).source == Source::column_sum) return emit_column_sum(step);
    if (at(made).source != Source::result) return;
    const std::string name = value(made);
    if (!is_full(made)) {
      row_ += fmt::format("    if (is_row && lane == 0) store(row{}, {});\n", made, name);
      return;
    }
    packs_ += fmt::format("        Pack<{}, width> result{};\n", type_of(made), made);
    element_ += fmt::format("          result{}.at[j] = {};\n", made, name);
    stores_ += fmt::format("        store_pack<{0}>(row{1} + column, result{1});\n",
                           is_aligned(at(made), 0), made);
  }

  void emit_column_sum(const Step& step) {
    const Variable made = step.result;
    const std::string term = formula(step, 0), has_rows = "chunk * chunk_rows < rows";
    const std::string to =
        fmt::format("scratch + chunk * {} + {}", layout_.chunk_floats, layout_.places[index(made)]);
    if (is_full(made)) {
      head_ += fmt::format("\n  Pack<float, width> sum{}[rounds] = {{}};", made);
      element_ += fmt::format("          sum{}[round].at[j] += {};\n", made, term);
      tail_ += over_columns(
          has_rows,
          fmt::format("        store_pack<true>({} + column, sum{}[round]);\n", to, made));
    } else {
      head_ += fmt::format("\n  float sum{} = 0;", made);
      row_ += fmt::format("    if (is_row) sum{} += {};\n", made, term);
      tail_ += fmt::format("  if ({} && lane == 0) store({}, sum{});\n", has_rows, to, made);
    }
  }

  const RegionDescription& region_;
  const ThreadLayout& layout_;
  std::vector<const Step*> makers_;  // by variable; null for arguments and constants
  std::vector<int> sweeps_before_;   // by variable: those that end before it can be computed
  int sweeps_ = 0;
  std::string head_, row_, tail_;            // the text before, within and after the loop over rows
  std::string packs_, element_, stores_;     // the same for a sweep's loop over a pack
  std::set<std::string> in_row_, in_sweep_;  // the names that are defined
};

}  // namespace

std::string region_source(const RegionDescription& region, const ThreadLayout& layout) {
  return Emitter(region, layout).emit();
}

}  // namespace teson::graph::gpu

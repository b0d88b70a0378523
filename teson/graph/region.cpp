#include "teson/graph/region.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"
#include "teson/graph/internal/round_up.h"
#include "teson/graph/internal/working_memory.h"
#include "teson/graph/parallel_for.h"

namespace teson::graph {
namespace {

using Kind = TileArray::Kind;

// Elements of an array that belong to a tile: with a handful of them in use, they fit in a core's
// first cache.
constexpr std::int64_t tile_elements = 2048;
constexpr std::int64_t tile_rows_max = 64;
// A region is cut into at most so many parts for threads, whatever their number: column sums are
// taken within a part, then over the parts.
constexpr std::int64_t chunks_max = 32;
// Elements that are worth a thread.
constexpr std::int64_t thread_elements = 32768;

}  // namespace

// The kernel that a RegionBuilder makes.
class Region final : public Kernel {
 public:
  Region(RegionBuilder&& plan, const Loops& loops);
  std::string name() const override { return plan_.name_; }
  void run(std::span<const void* const> arguments, std::span<void* const> results) override;

 private:
  using Array = RegionBuilder::Array;
  using Source = RegionBuilder::Source;
  struct Step {
    TileFunction function;
    std::vector<std::size_t> operands;
    std::size_t result;
    std::int64_t shift;
  };

  struct Pointers {
    std::span<const void* const> arguments;
    std::span<void* const> results;
  };

  void place_temporaries();
  void run_chunks(std::int64_t begin, std::int64_t end, const Pointers& pointers) const;
  void run_tile(std::int64_t first, std::int64_t count, const Pointers& pointers, void** rows,
                TileArray* arrays) const;
  void join_sums(const Pointers& pointers) const;

  RegionBuilder plan_;
  std::vector<Step> steps_;
  std::vector<std::int64_t> places_;  // of temporaries and column sums: floats from the beginning
  std::int64_t temporary_floats_ = 0;
  std::int64_t chunk_count_;
  std::int64_t sum_floats_;  // of a chunk
};

RegionBuilder::RegionBuilder(std::int64_t rows, std::int64_t columns)
    : rows_(rows),
      columns_(columns),
      tile_rows_(std::clamp<std::int64_t>(tile_elements / columns, 1, tile_rows_max)),
      chunk_rows_(round_up((rows + chunks_max - 1) / chunks_max, tile_rows_)) {
  TESON_CHECK(rows > 0 && columns > 0, rows, columns);
}

bool RegionBuilder::fits(const Value& value) {
  const bool known = value.dtype == at::kFloat || value.dtype == at::kBFloat16;
  return known && (value.sizes.empty() || value.sizes.back() == 1 || value.strides.back() == 1);
}

RegionBuilder::Variable RegionBuilder::add(Array array) {
  arrays_.push_back(std::move(array));
  return static_cast<Variable>(arrays_.size() - 1);
}

RegionBuilder::Array RegionBuilder::in_memory(const Value& value,
                                              std::span<const std::int64_t> shape) const {
  Array array{.source = Source::argument,
              .kind = Kind::single,
              .item = element_bytes(value.dtype),
              .offset = value.offset};
  const std::size_t missing = shape.size() - value.sizes.size();
  bool repeated = true;
  std::int64_t rows = 1;
  for (std::size_t i = 0; i < shape.size(); ++i) {
    const bool moves = i >= missing && value.sizes[i - missing] != 1;
    TESON_CHECK(!moves || value.sizes[i - missing] == shape[i], i, shape[i]);
    const std::int64_t stride = moves ? value.strides[i - missing] : 0;
    if (i + 1 == shape.size()) {
      if (moves) array.kind = Kind::full;
      break;
    }
    rows *= shape[i];
    if (shape[i] == 1) continue;
    repeated &= stride == 0;
    if (!array.sizes.empty() && array.strides.back() == stride * shape[i]) {
      array.sizes.back() *= shape[i];
      array.strides.back() = stride;
    } else {
      array.sizes.push_back(shape[i]);
      array.strides.push_back(stride);
    }
  }
  TESON_CHECK(rows == rows_, rows, rows_);
  if (repeated && array.kind == Kind::single) array.kind = Kind::constant;
  return array;
}

RegionBuilder::Variable RegionBuilder::input(const Value& value,
                                             std::span<const std::int64_t> shape) {
  Array array = in_memory(value, shape);
  array.index = arguments_++;
  const Variable variable = add(std::move(array));
  return value.dtype == at::kBFloat16 ? apply(Operation::from_bf16, {variable}) : variable;
}

RegionBuilder::Variable RegionBuilder::constant(float number) {
  return add({.source = Source::constant, .kind = Kind::constant, .number = number});
}

RegionBuilder::Variable RegionBuilder::apply(Operation operation,
                                             std::initializer_list<Variable> operands,
                                             std::int64_t shift) {
  const bool of_row = operation == Operation::row_sum || operation == Operation::row_max ||
                      operation == Operation::roll;
  // One number a row is its own sum.
  if (of_row && at(*operands.begin()).kind != Kind::full) return *operands.begin();
  Array result{.source = Source::temporary, .kind = Kind::constant};
  for (const Variable operand : operands) {
    TESON_CHECK(at(operand).source != Source::column_sum, operand);
    result.kind = std::min(result.kind, at(operand).kind);  // full before single before constant
  }
  switch (operation) {
    case Operation::row_sum:
    case Operation::row_max:
    case Operation::pick:
      result.kind = Kind::single;
      break;
    case Operation::place:
      result.kind = Kind::full;
      break;
    case Operation::column_sum:
      result.source = Source::column_sum;
      break;
    // What is the same in all rows is computed for each: rare and small.
    default:
      result.kind = std::min(result.kind, Kind::single);
      break;
  }
  const Variable variable = add(std::move(result));
  steps_.push_back({operation, operands, variable, shift});
  return variable;
}

void RegionBuilder::output(Variable variable, const Value& value) {
  if (at(variable).source == Source::column_sum) {
    TESON_CHECK(value.contiguous() && value.dtype == at::kFloat);
    sums_.push_back({variable, false, results_++});
    return;
  }
  if (value.dtype == at::kBFloat16) {
    variable = apply(Operation::to_bf16, {variable});
  } else if (at(variable).source != Source::temporary) {
    variable = apply(Operation::multiply, {variable, constant(1.0F)});
  }
  Array array = in_memory(value, value.sizes);
  TESON_CHECK(array.kind == at(variable).kind || columns_ == 1 || rows_ == 1);
  array.kind = at(variable).kind;
  array.source = Source::result;
  array.index = results_++;
  at(variable) = std::move(array);
}

void RegionBuilder::add_to(Variable sum) {
  TESON_CHECK(at(sum).source == Source::column_sum, sum);
  sums_.push_back({sum, true, gradients_++});
}

std::int64_t RegionBuilder::scratch() const {
  std::int64_t floats = 0;
  for (const Array& array : arrays_) {
    if (array.source == Source::column_sum)
      floats += round_up(array.kind == Kind::full ? columns_ : 1, 16);
  }
  return floats * ((rows_ + chunk_rows_ - 1) / chunk_rows_);
}

std::shared_ptr<Kernel> RegionBuilder::build(const Loops& loops, std::string name) {
  name_ = std::move(name);
  return std::make_shared<Region>(std::move(*this), loops);
}

Region::Region(RegionBuilder&& plan, const Loops& loops)
    : plan_(std::move(plan)),
      chunk_count_((plan_.rows_ + plan_.chunk_rows_ - 1) / plan_.chunk_rows_),
      sum_floats_(plan_.scratch() / chunk_count_) {
  for (const RegionBuilder::Step& step : plan_.steps_) {
    steps_.push_back({loops.tile_function(step.operation),
                      {step.operands.begin(), step.operands.end()},
                      static_cast<std::size_t>(step.result),
                      step.shift});
  }
  place_temporaries();
}

// A temporary's memory is used again after the last step that reads it.
void Region::place_temporaries() {
  std::vector<std::size_t> last(plan_.arrays_.size());
  for (std::size_t i = 0; i < steps_.size(); ++i) {
    for (const std::size_t operand : steps_[i].operands)
      last[operand] = i;
  }
  places_.resize(plan_.arrays_.size());
  std::int64_t sums = 0;
  std::vector<std::int64_t> free[2];  // of full arrays, and of single numbers
  const std::int64_t floats[2] = {round_up(plan_.tile_rows_ * plan_.columns_, 16),
                                  round_up(plan_.tile_rows_, 16)};
  for (std::size_t i = 0; i < steps_.size(); ++i) {
    const std::size_t result = steps_[i].result;
    const Array& array = plan_.arrays_[result];
    if (array.source == Source::column_sum) {
      places_[result] =
          std::exchange(sums, sums + round_up(array.kind == Kind::full ? plan_.columns_ : 1, 16));
    }
    if (array.source == Source::temporary) {
      const bool single = array.kind != Kind::full;
      if (free[single].empty()) {
        places_[result] = std::exchange(temporary_floats_, temporary_floats_ + floats[single]);
      } else {
        places_[result] = free[single].back();
        free[single].pop_back();
      }
    }
    std::vector<std::size_t> ended = steps_[i].operands;
    std::sort(ended.begin(), ended.end());
    ended.erase(std::unique(ended.begin(), ended.end()), ended.end());
    for (const std::size_t operand : ended) {
      const Array& read = plan_.arrays_[operand];
      if (last[operand] == i && read.source == Source::temporary)
        free[read.kind != Kind::full].push_back(places_[operand]);
    }
  }
}

void Region::run(std::span<const void* const> arguments, std::span<void* const> results) {
  const Pointers pointers{arguments, results};
  const std::int64_t grain =
      std::max<std::int64_t>(1, thread_elements / (plan_.chunk_rows_ * plan_.columns_));
  parallel_for(chunk_count_, grain,
               [&](std::int64_t begin, std::int64_t end) { run_chunks(begin, end, pointers); });
  if (!plan_.sums_.empty()) join_sums(pointers);
}

void Region::run_chunks(std::int64_t begin, std::int64_t end, const Pointers& pointers) const {
  const std::size_t count = plan_.arrays_.size();
  const auto tile_rows = static_cast<std::size_t>(plan_.tile_rows_);
  const std::size_t floats = static_cast<std::size_t>(temporary_floats_) * sizeof(float);
  std::byte* const memory = working_memory(floats + count * tile_rows * sizeof(void*));
  auto* const temporaries = reinterpret_cast<float*>(memory);
  auto** const rows = reinterpret_cast<void**>(memory + floats);
  std::vector<TileArray> arrays(count);
  for (std::size_t i = 0; i < count; ++i) {
    const Array& array = plan_.arrays_[i];
    arrays[i] = {rows + i * tile_rows, array.kind, true};
    for (std::size_t row = 0; row < tile_rows; ++row) {
      void*& to = rows[i * tile_rows + row];
      if (array.source == Source::constant) to = const_cast<float*>(&array.number);
      if (array.source == Source::temporary) {
        const std::int64_t stride = array.kind == Kind::full ? plan_.columns_ : 1;
        to = temporaries + places_[i] + static_cast<std::int64_t>(row) * stride;
      }
    }
  }
  for (std::int64_t chunk = begin; chunk < end; ++chunk) {
    if (!plan_.sums_.empty()) {
      auto* const sums =
          static_cast<float*>(pointers.results[plan_.results_]) + chunk * sum_floats_;
      std::fill_n(sums, sum_floats_, 0.0F);
      for (std::size_t i = 0; i < count; ++i) {
        if (plan_.arrays_[i].source == Source::column_sum) rows[i * tile_rows] = sums + places_[i];
      }
    }
    const std::int64_t last = std::min(plan_.rows_, (chunk + 1) * plan_.chunk_rows_);
    for (std::int64_t first = chunk * plan_.chunk_rows_; first < last; first += plan_.tile_rows_)
      run_tile(first, std::min(plan_.tile_rows_, last - first), pointers, rows, arrays.data());
  }
}

void Region::run_tile(std::int64_t first, std::int64_t count, const Pointers& pointers, void** rows,
                      TileArray* arrays) const {
  for (std::size_t i = 0; i < plan_.arrays_.size(); ++i) {
    const Array& array = plan_.arrays_[i];
    if (array.source != Source::argument && array.source != Source::result) continue;
    auto* const base = static_cast<std::byte*>(
        array.source == Source::argument ? const_cast<void*>(pointers.arguments[array.index])
                                         : pointers.results[array.index]);
    void** const to = rows + i * static_cast<std::size_t>(plan_.tile_rows_);
    const std::int64_t gapless = array.kind == Kind::full ? plan_.columns_ : 1;
    if (array.sizes.size() <= 1) {
      const std::int64_t stride = array.strides.empty() ? 0 : array.strides[0];
      for (std::int64_t row = 0; row < count; ++row)
        to[row] = base + (first + row) * stride * array.item;
      arrays[i].joined = stride == gapless || count == 1;
      continue;
    }
    for (std::int64_t row = 0; row < count; ++row)
      to[row] = base + array.offset_of(first + row) * array.item;
    arrays[i].joined = count == 1;
  }
  for (const Step& step : steps_) {
    TileArray operands[3];
    for (std::size_t i = 0; i < step.operands.size(); ++i)
      operands[i] = arrays[step.operands[i]];
    step.function({count, plan_.columns_, step.shift}, arrays[step.result], operands);
  }
}

void Region::join_sums(const Pointers& pointers) const {
  const auto* const sums = static_cast<const float*>(pointers.results[plan_.results_]);
  const std::size_t gradients = plan_.results_ + 1;
  for (const RegionBuilder::Sum& sum : plan_.sums_) {
    const auto variable = static_cast<std::size_t>(sum.variable);
    const std::int64_t columns = plan_.arrays_[variable].kind == Kind::full ? plan_.columns_ : 1;
    auto* const to =
        static_cast<float*>(pointers.results[sum.adds ? gradients + sum.index : sum.index]);
    if (!sum.adds) std::fill_n(to, columns, 0.0F);
    for (std::int64_t chunk = 0; chunk < chunk_count_; ++chunk) {
      const float* const part = sums + chunk * sum_floats_ + places_[variable];
      for (std::int64_t column = 0; column < columns; ++column)
        to[column] += part[column];
    }
  }
}

}  // namespace teson::graph

#pragma once

#include <cstdint>
#include <functional>
#include <numeric>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace teson::job {

enum class ParameterKind : std::uint8_t {
  trained,
  /// A buffer that the forward pass changes, such as the running averages of a batch norm. Its
  /// gradient is how much each pass has changed it, and a step adds the mean of that.
  averaged,
  /// Passes read it and no step changes it, such as the base model under LoRA. It exists in the
  /// compute dtype only, and is in no checkpoint or state transfer.
  frozen,
};

/// The kind that Python and model.json call `name`.
inline std::optional<ParameterKind> parameter_kind(std::string_view name) {
  if (name == "trained") return ParameterKind::trained;
  if (name == "averaged") return ParameterKind::averaged;
  if (name == "frozen") return ParameterKind::frozen;
  return std::nullopt;
}

inline std::int64_t elements_of(const std::vector<std::int64_t>& shape) {
  return std::accumulate(shape.begin(), shape.end(), std::int64_t{1}, std::multiplies());
}

/// One parameter of a model of any kind, without its values.
struct Parameter {
  std::string name;
  std::vector<std::int64_t> shape;
  ParameterKind kind = ParameterKind::trained;
  bool decay = kind == ParameterKind::trained && shape.size() > 1;  ///< weight decay applies
  std::int64_t elements = elements_of(shape);
  std::int64_t offset = 0;  ///< in elements, once it has a place in flat storage

  bool is_averaged() const { return kind == ParameterKind::averaged; }
  bool is_frozen() const { return kind == ParameterKind::frozen; }
  bool operator==(const Parameter&) const = default;
};

/// In the model's own order. The planner, the exporter and the workers all read this.
using ParameterTable = std::vector<Parameter>;

}  // namespace teson::job

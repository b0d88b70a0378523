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
  /// A router's bias under train.router_bias_rate. In the place of a gradient it has each expert's
  /// excess of tokens, and a step follows the sign of that. In all else it counts as averaged.
  balanced,
};

/// The kind that Python and model.json call `name`.
inline std::optional<ParameterKind> parameter_kind(std::string_view name) {
  if (name == "trained") return ParameterKind::trained;
  if (name == "averaged") return ParameterKind::averaged;
  if (name == "frozen") return ParameterKind::frozen;
  if (name == "balanced") return ParameterKind::balanced;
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
  /// Of fused experts, whose first dimension counts them: how many a token visits. Otherwise 0.
  std::int64_t experts_per_token = 0;
  bool stays_with_owner = false;  ///< under expert parallelism; it is then a bucket of its own

  bool is_averaged() const { return kind == ParameterKind::averaged || is_balanced(); }
  bool is_balanced() const { return kind == ParameterKind::balanced; }
  bool is_frozen() const { return kind == ParameterKind::frozen; }
  bool operator==(const Parameter&) const = default;
};

/// In the model's own order. The planner, the exporter and the workers all read this.
using ParameterTable = std::vector<Parameter>;

}  // namespace teson::job

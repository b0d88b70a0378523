#include <sstream>

#include <fmt/format.h>

#include "teson/job/model_shape.h"

namespace teson::job {

Result<std::optional<RopeScaling>> parse_rope_scaling(std::string_view text) {
  if (text == "none") return std::nullopt;
  const auto refuse = [&] {
    return fail(
        ErrorKind::invalid,
        fmt::format("model.rope_scaling: expected \"none\" or \"{}\", found \"{}\". With "
                    "train.init_from, it may also be \"rope_type=yarn factor=4\" or the like",
                    to_text(RopeScaling{}), text));
  };
  RopeScaling scaling;
  double original = 0;
  struct Part {
    std::string_view name;
    double& value;
    bool given = false;
  } parts[] = {{"factor", scaling.factor},
               {"low_freq_factor", scaling.low_freq_factor},
               {"high_freq_factor", scaling.high_freq_factor},
               {"original_context", original}};
  std::istringstream words{std::string(text)};
  for (std::string word; words >> word;) {
    const auto equals = word.find('=');
    Part* found = nullptr;
    for (Part& part : parts) {
      if (part.name == word.substr(0, equals) && !part.given) found = &part;
    }
    if (found == nullptr || equals == std::string::npos) return refuse();
    std::istringstream value(word.substr(equals + 1));
    if (!(value >> found->value) || value.peek() != std::istringstream::traits_type::eof())
      return refuse();
    found->given = true;
  }
  for (const Part& part : parts) {
    if (!part.given) return refuse();
  }
  if (!(original >= 1 && original <= 1e9)) return refuse();
  scaling.original_context = static_cast<std::int64_t>(original);
  return scaling;
}

std::string to_text(const std::optional<RopeScaling>& scaling) {
  if (!scaling) return "none";
  return fmt::format("factor={} low_freq_factor={} high_freq_factor={} original_context={}",
                     scaling->factor, scaling->low_freq_factor, scaling->high_freq_factor,
                     scaling->original_context);
}

}  // namespace teson::job

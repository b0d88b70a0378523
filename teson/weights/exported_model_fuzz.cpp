#include <cstddef>
#include <cstdint>
#include <string_view>
#include <utility>

#include "teson/base/check.h"
#include "teson/weights/exported_model.h"

// NOLINTNEXTLINE(readability-identifier-naming): libFuzzer's name
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::weights;
  const std::string_view text(reinterpret_cast<const char*>(data), size);
  if (const auto model = parse_exported_model(text)) {
    for (const teson::job::Parameter& parameter : model->parameters)
      TESON_CHECK(parameter.elements > 0, parameter.name);
  }
  const auto program = parse_exported_program(text);
  for (std::size_t i = 0; program && i < program->loss.size(); ++i) {
    for (const ExportedArgument& argument : program->loss[i].arguments) {
      if (argument.kind == ExportedArgument::Kind::value)
        TESON_CHECK(argument.whole >= 0 && std::cmp_less(argument.whole, i), argument.whole, i);
    }
  }
  return 0;
}

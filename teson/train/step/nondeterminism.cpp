#include "teson/train/step/nondeterminism.h"

#include "teson/base/shared_library.h"

namespace teson::train {

std::string_view nondeterministic_operator() {
  static const auto observed = [] {
    const char* (*function)() = nullptr;
    SharedLibrary().find(function, "teson_nondeterministic_operator");
    return function;
  }();
  const char* const name = observed != nullptr ? observed() : nullptr;
  return name != nullptr ? name : "";
}

}  // namespace teson::train

#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

namespace teson::graph {

/// The operator of this name, such as "aten::add", and overload. Throws if libtorch has none.
inline c10::OperatorHandle find_operator(const char* name, const char* overload = "") {
  return c10::Dispatcher::singleton().findSchemaOrThrow(name, overload);
}

}  // namespace teson::graph

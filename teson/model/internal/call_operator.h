#pragma once

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>

namespace teson::model {

/// Calls an operator below autograd through the dispatcher, where a capture records it.
inline torch::jit::Stack call_operator(const char* name, torch::jit::Stack stack) {
  const at::AutoDispatchBelowADInplaceOrView below_autograd;
  c10::Dispatcher::singleton().findSchemaOrThrow(name, "").callBoxed(stack);
  return stack;
}

}  // namespace teson::model

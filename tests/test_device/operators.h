#pragma once

namespace teson::test_device {

/// Gives the device every ATen operator that has a CPU kernel, except the `_for_cpu` and oneDNN
/// ones. Custom operators need a composite kernel, as they would on a GPU.
void register_operators();

}  // namespace teson::test_device

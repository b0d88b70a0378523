#pragma once

#include <cstdlib>
#include <mutex>
#include <string>

namespace teson::test_device {

/// Locks the process's one `State` for the lifetime of this object. libtorch's backend interfaces
/// are global and tensors may outlive static destructors, so the state is never destroyed.
template <typename State>
class Locked {
 public:
  State* operator->() const { return &shared().state; }
  State& operator*() const { return shared().state; }

 private:
  struct Shared {
    std::mutex mutex;
    State state;
  };
  static Shared& shared() {
    static auto* const instance = new Shared;
    return *instance;
  }

  std::lock_guard<std::mutex> lock_{shared().mutex};
};

/// Returns the variable TESON_TEST_DEVICE_`name`, or an empty string.
inline std::string setting(const std::string& name) {
  const char* value = std::getenv(("TESON_TEST_DEVICE_" + name).c_str());
  return value == nullptr ? "" : value;
}

}  // namespace teson::test_device

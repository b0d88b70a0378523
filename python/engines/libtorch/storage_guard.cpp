#include <c10/core/StorageImpl.h>

#include "python/engines/hooks_pass.h"

namespace teson::python {
namespace {

// Older releases of libtorch cannot take an error back.
template <typename Storage>
bool set_access_error(Storage& storage, const char* error) {
  if constexpr (requires { storage.clear_data_ptr_access_error_msg_(); }) {
    if (error == nullptr) {
      storage.clear_data_ptr_access_error_msg_();
    } else {
      storage.release_data_and_set_meta_custom_data_ptr_error_msg_(error);
    }
    return true;
  } else {
    return false;
  }
}

}  // namespace
}  // namespace teson::python

/// Makes every access to a storage's memory throw `error`, through any view and from any kernel.
/// Null allows access again. Returns 0 if this libtorch cannot do that.
TESON_EXPORT int teson_guard_storage(c10::StorageImpl* storage, const char* error) {
  return teson::python::set_access_error(*storage, error) ? 1 : 0;
}

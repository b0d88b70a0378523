#include "teson/cuda/cudnn_api.h"

#include <array>

#include <fmt/format.h>

#include "teson/cuda/runtime.h"

namespace teson::cuda {

Result<CudnnApi> CudnnApi::load() {
  CudnnApi api;
  SharedLibrary loaded = torch_library("cudnnBackendExecute");
  loaded.find(api.get_version, "cudnnGetVersion");
  loaded.find(api.get_error_string, "cudnnGetErrorString");
  loaded.find(api.get_last_error, "cudnnGetLastErrorString");
  loaded.find(api.create_handle, "cudnnCreate");
  loaded.find(api.set_stream, "cudnnSetStream");
  loaded.find(api.create, "cudnnBackendCreateDescriptor");
  loaded.find(api.destroy, "cudnnBackendDestroyDescriptor");
  loaded.find(api.set, "cudnnBackendSetAttribute");
  loaded.find(api.get, "cudnnBackendGetAttribute");
  loaded.find(api.finalize, "cudnnBackendFinalize");
  loaded.find(api.execute, "cudnnBackendExecute");
  TESON_TRY_VOID(loaded.found_all());
  return api;
}

void CudnnApi::check(int status) const {
  if (status == 0) return;
  std::array<char, 1024> cause{};
  get_last_error(cause.data(), cause.size() - 1);
  throw DeviceError(fmt::format("cuDNN error: {}: {}", get_error_string(status), cause.data()));
}

}  // namespace teson::cuda

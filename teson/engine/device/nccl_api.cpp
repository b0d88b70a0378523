#include "teson/engine/device/nccl_api.h"

#include <string>

#include <dlfcn.h>
#include <fmt/format.h>

namespace teson::engine {

Result<NcclApi> NcclApi::load() {
  // Earlier versions can hang when a non-blocking communicator is aborted.
  constexpr int version_min = 22600;
  NcclApi api;
  std::string missing;
  const auto find = [&]<typename Function>(Function& function, const char* name) {
    function = reinterpret_cast<Function>(::dlsym(RTLD_DEFAULT, name));
    if (function == nullptr && missing.empty()) missing = name;
  };
  find(api.get_version, "ncclGetVersion");
  find(api.get_error_string, "ncclGetErrorString");
  find(api.get_unique_id, "ncclGetUniqueId");
  find(api.comm_init_rank_config, "ncclCommInitRankConfig");
  find(api.comm_get_async_error, "ncclCommGetAsyncError");
  find(api.comm_abort, "ncclCommAbort");
  find(api.group_start, "ncclGroupStart");
  find(api.group_end, "ncclGroupEnd");
  find(api.send, "ncclSend");
  find(api.recv, "ncclRecv");
  find(api.all_gather, "ncclAllGather");
  if (!missing.empty())
    return fail(ErrorKind::failed, fmt::format("libtorch loads no NCCL or RCCL with {}", missing));
  if (api.get_version(&api.version) != success || api.version < version_min) {
    return fail(ErrorKind::failed, fmt::format("NCCL or RCCL has version {}, expected {} or later",
                                               api.version, version_min));
  }
  return api;
}

std::string NcclApi::name() const {
  return fmt::format("NCCL {}.{}.{}", version / 10000, version / 100 % 100, version % 100);
}

}  // namespace teson::engine

#include "teson/engine/device/nccl_api.h"

#include <string>

#include <fmt/format.h>

#include "teson/base/shared_library.h"

namespace teson::engine {

Result<NcclApi> NcclApi::load() {
  // Earlier versions can hang when a non-blocking communicator is aborted.
  constexpr int version_min = 22600;
  NcclApi api;
  SharedLibrary loaded;
  loaded.find(api.get_version, "ncclGetVersion");
  loaded.find(api.get_error_string, "ncclGetErrorString");
  loaded.find(api.get_unique_id, "ncclGetUniqueId");
  loaded.find(api.comm_init_rank_config, "ncclCommInitRankConfig");
  loaded.find(api.comm_get_async_error, "ncclCommGetAsyncError");
  loaded.find(api.comm_abort, "ncclCommAbort");
  loaded.find(api.group_start, "ncclGroupStart");
  loaded.find(api.group_end, "ncclGroupEnd");
  loaded.find(api.send, "ncclSend");
  loaded.find(api.recv, "ncclRecv");
  loaded.find(api.all_gather, "ncclAllGather");
  if (const auto found = loaded.found_all(); !found)
    return fail(found.error().in("libtorch loads no NCCL or RCCL"));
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

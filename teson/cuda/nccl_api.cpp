#include "teson/cuda/nccl_api.h"

#include <string>

#include <fmt/format.h>

#include "teson/cuda/runtime.h"

namespace teson::cuda {

Result<NcclApi> NcclApi::load() {
  constexpr int version_min = 22600;
  NcclApi api;
  SharedLibrary loaded = torch_library("ncclGetVersion");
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
  if (api.get_version == nullptr) return fail(ErrorKind::failed, "torch loads no NCCL or RCCL");
  if (api.get_version(&api.version) != success || api.version < version_min) {
    return fail(ErrorKind::failed,
                api.name() +
                    " is too old: before 2.26, NCCL and RCCL can hang when a "
                    "failed transfer is aborted. Install a torch with a newer one");
  }
  TESON_TRY_VOID(loaded.found_all());
  return api;
}

std::string NcclApi::name() const {
  return fmt::format("NCCL {}.{}.{}", version / 10000, version / 100 % 100, version % 100);
}

}  // namespace teson::cuda

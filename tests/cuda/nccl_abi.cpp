// This file compiles only if NcclApi agrees with NCCL's own header. tools/check_cuda supplies that
// header; linters run without it.
#if __has_include(<nccl.h>)

#include <cstddef>
#include <type_traits>

#include <nccl.h>

#include "teson/cuda/nccl_api.h"

namespace {

using teson::cuda::NcclApi;

// Maps a type of NCCL's to the one that NcclApi declares in its place.
template <typename T>
struct Ours : std::type_identity<T> {};
template <typename T>
struct Ours<T*> : std::type_identity<typename Ours<T>::type*> {};
template <typename Result, typename... Arguments>
struct Ours<Result(Arguments...)>
    : std::type_identity<typename Ours<Result>::type(typename Ours<Arguments>::type...)> {};
template <>
struct Ours<ncclResult_t> : std::type_identity<int> {};
template <>
struct Ours<ncclDataType_t> : std::type_identity<int> {};
template <>
struct Ours<ncclComm_t> : std::type_identity<void*> {};
template <>
struct Ours<cudaStream_t> : std::type_identity<void*> {};
template <>
struct Ours<ncclUniqueId> : std::type_identity<NcclApi::Id> {};
template <>
struct Ours<ncclConfig_t> : std::type_identity<NcclApi::Config> {};

template <typename Declared, typename Real>
constexpr bool matches(Declared NcclApi::*, Real) {
  return std::is_same_v<Declared, typename Ours<Real>::type>;
}

static_assert(matches(&NcclApi::get_version, ncclGetVersion));
static_assert(matches(&NcclApi::get_error_string, ncclGetErrorString));
static_assert(matches(&NcclApi::get_unique_id, ncclGetUniqueId));
static_assert(matches(&NcclApi::comm_init_rank_config, ncclCommInitRankConfig));
static_assert(matches(&NcclApi::comm_get_async_error, ncclCommGetAsyncError));
static_assert(matches(&NcclApi::comm_abort, ncclCommAbort));
static_assert(matches(&NcclApi::group_start, ncclGroupStart));
static_assert(matches(&NcclApi::group_end, ncclGroupEnd));
static_assert(matches(&NcclApi::send, ncclSend));
static_assert(matches(&NcclApi::recv, ncclRecv));
static_assert(matches(&NcclApi::all_gather, ncclAllGather));

static_assert(NcclApi::success == ncclSuccess && NcclApi::in_progress == ncclInProgress);
static_assert(NcclApi::uint8 == ncclUint8);
static_assert(sizeof(ncclResult_t) == sizeof(int) && sizeof(ncclDataType_t) == sizeof(int));
static_assert(sizeof(NcclApi::Id) == sizeof(ncclUniqueId));
static_assert(alignof(NcclApi::Id) == alignof(ncclUniqueId));
static_assert(std::is_trivially_copyable_v<NcclApi::Id>);

constexpr ncclConfig_t defaults = NCCL_CONFIG_INITIALIZER;
static_assert(NcclApi::Config().magic == defaults.magic);
static_assert(offsetof(NcclApi::Config, size) == offsetof(ncclConfig_t, size));
static_assert(offsetof(NcclApi::Config, magic) == offsetof(ncclConfig_t, magic));
static_assert(offsetof(NcclApi::Config, version) == offsetof(ncclConfig_t, version));
static_assert(offsetof(NcclApi::Config, blocking) == offsetof(ncclConfig_t, blocking));
static_assert(offsetof(NcclApi::Config, max_ctas) == offsetof(ncclConfig_t, maxCTAs));
static_assert(offsetof(NcclApi::Config, net_name) == offsetof(ncclConfig_t, netName));
static_assert(NcclApi::Config::unset == defaults.minCTAs && defaults.netName == nullptr);
static_assert(NcclApi::Config().version == NCCL_VERSION(2, 17, 0));
static_assert(sizeof(NcclApi::Config) == offsetof(ncclConfig_t, splitShare));

}  // namespace

#endif

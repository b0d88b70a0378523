// This file compiles only if cuda::Runtime agrees with CUDA's own header, or with HIP's if
// __HIP_PLATFORM_AMD__ is defined. tools/check_cuda and tools/check_rocm supply those headers;
// linters run without them.
#ifdef __HIP_PLATFORM_AMD__
#include <hip/hip_runtime_api.h>
#define REAL(name) hip##name
#elif __has_include(<cuda_runtime_api.h>)
#include <cuda_runtime_api.h>
#define REAL(name) cuda##name
#endif

#ifdef REAL

#include <type_traits>

#include "teson/cuda/runtime.h"

namespace {

using teson::cuda::Runtime;

// Maps a type of the real header to the one that Runtime declares in its place.
template <typename T>
struct Ours : std::conditional<std::is_enum_v<T>, int, T> {};
template <typename T>
struct Ours<T*> : std::type_identity<typename Ours<T>::type*> {};
template <typename Result, typename... Arguments>
struct Ours<Result(Arguments...)>
    : std::type_identity<typename Ours<Result>::type(typename Ours<Arguments>::type...)> {};
template <>
struct Ours<REAL(Stream_t)> : std::type_identity<void*> {};
template <>
struct Ours<REAL(Event_t)> : std::type_identity<void*> {};

template <typename Declared, typename Real>
constexpr bool matches(Declared Runtime::*, Real) {
  return std::is_same_v<Declared, typename Ours<Real>::type>;
}

static_assert(matches(&Runtime::get_error_string, REAL(GetErrorString)));
static_assert(matches(&Runtime::get_last_error, REAL(GetLastError)));
static_assert(matches(&Runtime::get_device_count, REAL(GetDeviceCount)));
static_assert(matches(&Runtime::set_device, REAL(SetDevice)));
static_assert(matches(&Runtime::device_get_attribute, REAL(DeviceGetAttribute)));
static_assert(matches(&Runtime::device_get_bus_id, REAL(DeviceGetPCIBusId)));
static_assert(matches(&Runtime::memset_async, REAL(MemsetAsync)));
static_assert(matches(&Runtime::memcpy_async, REAL(MemcpyAsync)));
static_assert(matches(&Runtime::memcpy_2d_async, REAL(Memcpy2DAsync)));
static_assert(matches(&Runtime::stream_synchronize, REAL(StreamSynchronize)));
static_assert(matches(&Runtime::stream_wait_event, REAL(StreamWaitEvent)));
static_assert(matches(&Runtime::event_create, REAL(EventCreateWithFlags)));
static_assert(matches(&Runtime::event_destroy, REAL(EventDestroy)));
static_assert(matches(&Runtime::event_record, REAL(EventRecord)));
static_assert(matches(&Runtime::event_query, REAL(EventQuery)));
static_assert(matches(&Runtime::event_elapsed_time, REAL(EventElapsedTime)));

static_assert(Runtime::not_ready == REAL(ErrorNotReady));
static_assert(Runtime::any_direction == REAL(MemcpyDefault));
static_assert(Runtime::without_timing == REAL(EventDisableTiming));

}  // namespace

#endif

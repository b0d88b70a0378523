// CUDA's runtime, driver and NVML for a host with mock H100s. It is preloaded.
#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstring>
#include <map>
#include <sstream>
#include <unordered_map>
#include <vector>

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <pthread.h>
#include <sys/mman.h>

#include "mock.h"
#include "tests/test_device/allocator.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/race_detector.cpp"

using namespace teson::test_device;
using mock::Rehearsal;
mock::Counts mock_cuda_counts;

namespace {

long number_in(const char* variable, long otherwise) {
  const char* const text = std::getenv(variable);
  return text ? std::atol(text) : otherwise;
}
int installed() {
  return number_in("MOCK_CUDA_GPUS", 8);
}
std::size_t capacity() {
  return number_in("MOCK_CUDA_MIB", 81079) << 20;
}

// Addresses: ordinary memory, hollow memory, and then what backs both. None is used twice.
constexpr std::size_t arena = std::size_t{1} << 40, small_segment = 2 << 20;
std::byte* base() {
  static std::byte* const start = [] {
    auto* all = static_cast<std::byte*>(
        ::mmap(nullptr, 4 * arena, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
    TORCH_CHECK(all != MAP_FAILED, "the mock cannot reserve its addresses");
    ::madvise(all, 4 * arena, MADV_DONTDUMP);
    ::madvise(all, 4 * arena, MADV_NOHUGEPAGE);
    return all;
  }();
  return start;
}
bool is_device(const void* address) {
  return address >= base() && address < base() + 2 * arena;
}

using Ranges = std::map<const void*, std::size_t, std::greater<>>;
bool covers(const Ranges& ranges, const void* address, std::size_t bytes) {
  const auto range = ranges.lower_bound(address);
  return range != ranges.end() && static_cast<const char*>(address) + bytes <=
                                      static_cast<const char*>(range->first) + range->second;
}
struct Memory {
  Ranges device, pinned;
  std::size_t used = 0, next[2] = {0, arena};
};
struct Event {
  VectorClock clock{};
  std::chrono::steady_clock::time_point time;
};
struct Launch {
  dim3 grid, block;
  std::size_t shared;
  cudaStream_t stream;
};
using KernelNames = std::unordered_map<const void*, const char*>;

bool is_forked = false;
std::atomic<unsigned long> contexts = 0;
thread_local int thread_device = 0;
thread_local Launch pushed;

// As the driver does, it reads CUDA_VISIBLE_DEVICES once, and refuses to work after a fork.
std::atomic<bool> is_initialized = false;
const std::vector<int>& visible() {
  static const auto* const found = [] {
    is_initialized = true;
    auto* gpus = new std::vector<int>;
    const char* const list = std::getenv("CUDA_VISIBLE_DEVICES");
    for (int gpu = 0; !list && gpu < installed(); ++gpu)
      gpus->push_back(gpu);
    std::istringstream words(list ? list : "");
    for (int gpu; words >> gpu && gpu >= 0 && gpu < installed(); words.ignore())
      gpus->push_back(gpu);
    ::pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
    return gpus;
  }();
  return *found;
}
cudaError_t status() {
  if (is_forked) return cudaErrorInitializationError;
  return visible().empty() ? cudaErrorNoDevice : cudaSuccess;
}

// Both of torch's pools have 32 streams, and the race detector has one pool. Handles are even,
// as real addresses are: torch takes an odd one for an id of its own.
int number_of(cudaStream_t stream) {
  return reinterpret_cast<std::uintptr_t>(stream) / 2 % 256;
}
VectorClock clock_of(cudaStream_t stream) {
  return Locked<RaceDetector>()->record(number_of(stream));
}
cudaError_t query(const VectorClock& clock) {
  const Locked<RaceDetector> detector;
  if (!detector->completes(clock)) return cudaErrorNotReady;
  detector->host_wait(clock);
  return cudaSuccess;
}
cudaError_t block_host(const VectorClock& clock) {
  ++mock_cuda_counts.syncs;
  TORCH_CHECK(query(clock) == cudaSuccess, "hang: the host blocks behind a stalled collective");
  return status();
}
Event& event_at(cudaEvent_t event) {
  return *reinterpret_cast<Event*>(event);
}

cudaError_t launch(const void* kernel, dim3 grid) {
  const auto name = [&] { return (*Locked<KernelNames>())[kernel] ?: "a kernel"; };
  TORCH_CHECK(mock::rehearsal() != Rehearsal::none, "the mock has no CPU code for ", name());
  static const char* const wanted = std::getenv("MOCK_CUDA_TRACE");
  if (wanted && std::strstr(name(), wanted))
    std::fprintf(stderr, "launch %u x %u x %u %.90s\n", grid.x, grid.y, grid.z, name());
  ++mock_cuda_counts.launches;
  return status();
}

}  // namespace

Rehearsal& mock::rehearsal() {
  thread_local Rehearsal running = Rehearsal::none;
  return running;
}
bool mock::is_hollow(const void* address) {
  return is_device(address) && address >= base() + arena;
}
bool mock::has_hollow_memory() {
  static const bool has = number_in("MOCK_CUDA_HOLLOW", 0);
  return has;
}

// What the test device's NCCL needs. It tells GPUs apart by their physical numbers.
namespace teson::test_device {
c10::Device current_device() {
  return c10::Device(c10::kCUDA, visible().at(thread_device));
}
c10::Device device_of(const void* address, std::size_t bytes, const char* operation) {
  TORCH_CHECK(covers(Locked<Memory>()->device, address, bytes), operation, ": ", bytes,
              " bytes at ", address, " are not device memory");
  return current_device();
}
std::byte* backing_memory(const void* address) {
  return static_cast<std::byte*>(const_cast<void*>(address)) + (is_device(address) ? 2 * arena : 0);
}
void queue_access(int stream, const Access& access) {
  if (access.bytes == 0 || mock::has_hollow_memory()) return;
  device_of(access.address, access.bytes, access.operation);
  Locked<RaceDetector>()->access(stream, access);
}
}  // namespace teson::test_device

extern "C" {

// Devices. libtorch counts them before its first CUDA operator.
cudaError_t cudaGetDeviceCount(int* count) {
  static void* const operators = ::dlopen("libmock_operators.so", RTLD_NOW | RTLD_GLOBAL);
  if (!operators) std::fprintf(stderr, "mock: %s\n", ::dlerror()), std::abort();
  *count = visible().size();
  return status();
}
cudaError_t cudaGetDevice(int* device) {
  return *device = thread_device, status();
}
cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= std::ssize(visible())) return cudaErrorInvalidDevice;
  contexts |= 1UL << (thread_device = device);
  return status();
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int device) {
  *p = {};
  std::strcpy(p->name, "Mock H100 80GB HBM3");
  p->uuid.bytes[0] = p->pciBusID = visible().at(device);
  p->major = 9, p->multiProcessorCount = 132, p->warpSize = 32, p->unifiedAddressing = 1;
  p->totalGlobalMem = capacity(), p->l2CacheSize = 50 << 20, p->memoryBusWidth = 5120;
  p->maxThreadsPerBlock = p->maxThreadsDim[0] = p->maxThreadsDim[1] = 1024,
  p->maxThreadsDim[2] = 64;
  p->maxGridSize[0] = 0x7fffffff, p->maxGridSize[1] = p->maxGridSize[2] = 65535;
  p->maxThreadsPerMultiProcessor = 2048, p->maxBlocksPerMultiProcessor = 32;
  p->regsPerBlock = p->regsPerMultiprocessor = 65536, p->sharedMemPerBlock = 48 << 10;
  p->sharedMemPerBlockOptin = 227 << 10, p->sharedMemPerMultiprocessor = 228 << 10;
  return status();
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor:
      *value = 9;
      break;
    case cudaDevAttrMultiProcessorCount:
      *value = 132;
      break;
    case cudaDevAttrMemoryClockRate:
      *value = 2619000;
      break;
    case cudaDevAttrWarpSize:
      *value = 32;
      break;
    case cudaDevAttrMaxThreadsPerBlock:
      *value = 1024;
      break;
    case cudaDevAttrMaxGridDimX:
      *value = 0x7fffffff;
      break;
    case cudaDevAttrMaxSharedMemoryPerBlock:
      *value = 48 << 10;
      break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
      *value = 227 << 10;
      break;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor:
      *value = 228 << 10;
      break;
    default:
      *value = 0;
  }
  return status();
}
cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
  return std::snprintf(id, size, "mock:%02x:00.0", visible().at(device)), status();
}
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) {
  return *can = 0, status();
}
cudaError_t cudaDriverGetVersion(int* version) {
  return *version = CUDART_VERSION, cudaSuccess;
}
cudaError_t cudaRuntimeGetVersion(int* version) {
  return cudaDriverGetVersion(version);
}
cudaError_t cudaGetLastError() {
  return cudaSuccess;
}
cudaError_t cudaPeekAtLastError() {
  return cudaSuccess;
}

// Memory. The host gets SIGSEGV at a device address, and new memory holds NaN.
cudaError_t cudaMalloc(void** address, std::size_t bytes) {
  const Locked<Memory> memory;
  if (memory->used + bytes > capacity()) return cudaErrorMemoryAllocation;
  const bool is_hollow = mock::has_hollow_memory() && bytes > small_segment;
  *address = base() + memory->next[is_hollow];
  memory->next[is_hollow] += (bytes / small_segment + 1) * small_segment;
  memory->used += memory->device[*address] = bytes;
  ::mprotect(backing_memory(*address), bytes, PROT_READ | PROT_WRITE);
  if (!mock::has_hollow_memory()) std::memset(backing_memory(*address), 0xff, bytes);
  return cudaSetDevice(thread_device);
}
cudaError_t cudaFree(void* address) {
  if (address == nullptr) return cudaSetDevice(thread_device);
  const Locked<Memory> memory;
  const std::size_t bytes = memory->device.extract(address).mapped();
  memory->used -= bytes;
  ::madvise(backing_memory(address), bytes, MADV_DONTNEED);
  return cudaDeviceSynchronize();
}
cudaError_t cudaMemGetInfo(std::size_t* available, std::size_t* total) {
  return *available = (*total = capacity()) - Locked<Memory>()->used, status();
}
cudaError_t cudaHostAlloc(void** address, std::size_t bytes, unsigned) {
  *address = std::aligned_alloc(4096, (bytes / 4096 + 1) * 4096);
  Locked<Memory>()->pinned[*address] = bytes;
  return status();
}
cudaError_t cudaFreeHost(void* address) {
  return Locked<Memory>()->pinned.erase(address), std::free(address), status();
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* found, const void* address) {
  *found = {.type = cudaMemoryTypeUnregistered, .device = thread_device};
  if (covers(Locked<Memory>()->pinned, address, 1)) found->type = cudaMemoryTypeHost;
  if (is_device(address)) found->type = cudaMemoryTypeDevice;
  return status();
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  auto& counts = mock_cuda_counts;
  ++(!is_device(to) ? counts.to_host : !is_device(from) ? counts.to_device : counts.launches);
  if (!is_device(to)) counts.to_host_bytes += bytes;
  if (!is_device(to) && mock::rehearsal() == Rehearsal::of_operator) {
    cudaStreamSynchronize(stream);
    throw mock::NeedsDevice();
  }
  if (mock::rehearsal() != Rehearsal::none || mock::is_hollow(to)) return status();
  // A large copy of hollow memory takes no host memory either: dropped pages read as zeros.
  if (mock::is_hollow(from) && !is_device(to) && bytes >= (64U << 20) && bytes % 4096 == 0 &&
      ::madvise(to, bytes, MADV_DONTNEED) == 0)
    return status();
  if (is_device(from)) queue_access(number_of(stream), {from, bytes, false, "cudaMemcpy"});
  if (is_device(to)) queue_access(number_of(stream), {to, bytes, true, "cudaMemcpy"});
  std::memmove(backing_memory(to), backing_memory(from), bytes);
  return status();
}
cudaError_t cudaMemcpy(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind) {
  return cudaMemcpyAsync(to, from, bytes, kind, nullptr), cudaStreamSynchronize(nullptr);
}
cudaError_t cudaMemcpy2DAsync(void* to, std::size_t to_pitch, const void* from,
                              std::size_t from_pitch, std::size_t width, std::size_t rows,
                              cudaMemcpyKind, cudaStream_t stream) {
  if (mock::rehearsal() != Rehearsal::none) throw mock::NeedsDevice();
  if (width > to_pitch || width > from_pitch) return cudaErrorInvalidPitchValue;
  ++mock_cuda_counts.launches;
  for (std::size_t row = 0; row < rows && !mock::is_hollow(to); ++row) {
    const void* const source = static_cast<const char*>(from) + row * from_pitch;
    const void* const target = static_cast<char*>(to) + row * to_pitch;
    queue_access(number_of(stream), {source, width, false, "cudaMemcpy2D"});
    queue_access(number_of(stream), {target, width, true, "cudaMemcpy2D"});
    std::memcpy(backing_memory(target), backing_memory(source), width);
  }
  return status();
}
cudaError_t cudaMemsetAsync(void* to, int value, std::size_t bytes, cudaStream_t stream) {
  ++mock_cuda_counts.launches;
  if (mock::rehearsal() != Rehearsal::none || mock::is_hollow(to)) return status();
  queue_access(number_of(stream), {to, bytes, true, "cudaMemset"});
  std::memset(backing_memory(to), value, bytes);
  return status();
}

// Streams and events. Work runs at once, and the race detector checks its order.
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  return *least = 0, *greatest = -5, status();
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  static std::atomic<std::uintptr_t> made[8];
  const std::uintptr_t index = made[-priority]++;
  const std::uintptr_t number = priority == 0 ? 1 + index % 32 : 32 - index % 32;
  return *stream = reinterpret_cast<cudaStream_t>(2 * ((1 - priority) * 256 + number)), status();
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* capture) {
  return *capture = cudaStreamCaptureStatusNone, status();
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* capture,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, std::size_t*) {
  return cudaStreamIsCapturing(stream, capture);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) {
  return status();
}
cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return query(clock_of(stream));
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  return block_host(clock_of(stream));
}
cudaError_t cudaDeviceSynchronize() {
  const VectorClock all = Locked<RaceDetector>()->record_all();
  return block_host(all);
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  return Locked<RaceDetector>()->stream_wait(number_of(stream), event_at(event).clock), status();
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return *event = reinterpret_cast<cudaEvent_t>(new Event), status();
}
cudaError_t cudaEventCreate(cudaEvent_t* event) {
  return cudaEventCreateWithFlags(event, 0);
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  return delete &event_at(event), status();
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return event_at(event) = {clock_of(stream), std::chrono::steady_clock::now()}, status();
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  return query(event_at(event).clock);
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  return block_host(event_at(event).clock);
}
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  *ms = std::chrono::duration<float, std::milli>(event_at(end).time - event_at(start).time).count();
  return status();
}

// Kernels are only counted.
void** __cudaRegisterFatBinary(void* binary) {
  return static_cast<void**>(binary);
}
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterVar() {}
void __cudaRegisterFunction(void**, const void* stub, char*, const char* name) {
  (*Locked<KernelNames>())[stub] = name;
}
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, std::size_t shared, cudaStream_t on) {
  return pushed = {grid, block, shared, on}, 0;
}
int __cudaPopCallConfiguration(dim3* grid, dim3* block, std::size_t* shared, cudaStream_t* on) {
  return *grid = pushed.grid, *block = pushed.block, *shared = pushed.shared, *on = pushed.stream,
         0;
}
int __cudaGetKernel(const void** kernel, const void* stub) {
  return *kernel = stub, 0;
}
int __cudaLaunchKernel(const void* kernel, dim3 grid) {
  return launch(kernel, grid);
}
cudaError_t cudaLaunchKernel(const void* kernel, dim3 grid, dim3, void**, std::size_t,
                             cudaStream_t) {
  return launch(kernel, grid);
}
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* kernel, void**) {
  return launch(kernel, config->gridDim);
}
cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) {
  return status();
}
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* found, const void*) {
  *found = {.maxThreadsPerBlock = 1024, .numRegs = 32, .ptxVersion = 90, .binaryVersion = 90};
  return status();
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int,
                                                                   std::size_t, unsigned) {
  return *blocks = 2, status();
}

// build.sh points the rest of cuBLAS, of the runtime and of other libraries at these.
int mock_nothing() {
  return 0;
}
int mock_product() {
  return launch(nullptr, {});
}
int mock_missing() {
  if (mock::rehearsal() != Rehearsal::none) throw mock::NeedsDevice();
  return cudaErrorNotSupported;
}
int cublasCreate_v2(void** handle) {
  return *handle = new char, 0;
}
int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*,
                                   int* found) {
  return *found = 1, 0;
}
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* r) {
  *function = ::dlsym(RTLD_DEFAULT, name) ?: reinterpret_cast<void*>(mock_missing);
  if (r) *r = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// The driver. It loads no cubin, so Tesón's fused kernels compile and then fall back.
int cuInit(unsigned) {
  return status();
}
int cuDeviceGetCount(int* count) {
  return is_initialized ? cudaGetDeviceCount(count) : cudaErrorInitializationError;
}
int cuDeviceGet(int* device, int number) {
  return *device = number, status();
}
int cuDeviceGetName(char* name, int size, int) {
  return std::snprintf(name, size, "Mock H100 80GB HBM3"), 0;
}
int cuDeviceTotalMem_v2(std::size_t* bytes, int) {
  return *bytes = capacity(), 0;
}
int cuDeviceGetPCIBusId(char* id, int size, int gpu) {
  return cudaDeviceGetPCIBusId(id, size, gpu);
}
int cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  return cudaDeviceGetAttribute(value, attribute, device);
}
int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  return *flags = 0, *active = contexts >> device & 1, 0;
}
int cuCtxGetCurrent(void** context) {
  return *context = &contexts, 0;
}
int cuDevicePrimaryCtxRetain(void** context, int device) {
  return contexts |= 1UL << device, cuCtxGetCurrent(context);
}
int cuCtxSetCurrent(void*) {
  return status();
}
int cuGetErrorString(int, const char** text) {
  return *text = "the mock runs no cubin", 0;
}
int cuTensorMapEncodeTiled() {
  return 0;
}
int cuGetExportTable() {
  return cudaErrorNotSupported;
}  // NVRTC asks for its cache.

int nvmlInit() {
  return 0;
}
int nvmlInit_v2() {
  return 0;
}
int nvmlDeviceGetCount_v2(unsigned* count) {
  return *count = installed(), number_in("MOCK_CUDA_NVML_ERROR", 0);
}
int nvmlDeviceGetHandleByPciBusId_v2() {
  return 0;
}
int nvmlDeviceGetNvLinkRemoteDeviceType() {
  return 1;
}
int nvmlDeviceGetNvLinkRemotePciInfo_v2() {
  return 1;
}
int nvmlSystemGetCudaDriverVersion_v2(int* version) {
  return cudaDriverGetVersion(version);
}
int nvmlDeviceGetGpuFabricInfoV() {
  return 1;
}
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count) {
  return *count = 0, 0;
}

}  // extern "C"

// The NCCL of torch's own backends, on the mock GPUs. It is preloaded before the runtime.
//
// A collective runs at once, through sockets to rank 0. After mock_hang_gpu(), a process's GPU
// finishes nothing more. The GPUs of its peers start their next collective, and hang in it.
#include <array>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <mutex>
#include <random>
#include <set>
#include <vector>

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

// nccl.h needs headers of CUDA that torch's wheels do not bring.
enum ncclResult_t {
  ncclSuccess,
  ncclSystemError = 2,
  ncclInvalidArgument = 4,
  ncclRemoteError = 6
};
enum ncclDataType_t : int { ncclInt32 = 2, ncclFloat32 = 7 };
enum ncclRedOp_t : int { ncclSum };
struct ncclUniqueId {
  char internal[128];
};

struct ncclComm {
  int rank = 0;
  int ranks = 0;
  std::vector<int> sockets;  // Rank 0 has one for each other rank, and those have one to rank 0.
};
using ncclComm_t = ncclComm*;

namespace {

using Bytes = std::vector<char>;

std::atomic<bool> is_hung = false;
std::mutex events_mutex;
std::set<cudaEvent_t> unreached_events;

template <typename Function>
Function* of_runtime(const char* name) {
  return reinterpret_cast<Function*>(::dlsym(RTLD_NEXT, name));
}
#define OF_RUNTIME(name) of_runtime<decltype(name)>(#name)

bool is_unreached(cudaEvent_t event) {
  const std::lock_guard lock(events_mutex);
  return unreached_events.contains(event);
}

// As CUDA does by default, the host spins while it waits.
void spin_if(bool waits) {
  while (waits)
    ::sched_yield();
}

std::size_t size_of(ncclDataType_t type) {
  constexpr std::array<std::size_t, 10> bytes = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};
  return bytes.at(type);
}

bool put(int socket, const void* data, std::size_t bytes) {
  return ::send(socket, data, bytes, MSG_NOSIGNAL) == static_cast<ssize_t>(bytes);
}
bool get(int socket, void* data, std::size_t bytes) {
  return ::recv(socket, data, bytes, MSG_WAITALL) == static_cast<ssize_t>(bytes);
}

// Returns all ranks' buffers in the order of the ranks, or nothing if a rank is hung or dead.
Bytes exchange(const void* own, std::size_t bytes, ncclComm& comm, cudaStream_t stream) {
  Bytes all(bytes * comm.ranks);
  bool works = !is_hung;
  if (works) cudaMemcpyAsync(&all[bytes * comm.rank], own, bytes, cudaMemcpyDeviceToHost, stream);
  if (comm.rank == 0) {
    for (int peer = 1; peer < comm.ranks; ++peer)
      works = works && get(comm.sockets[peer - 1], &all[bytes * peer], bytes);
    for (const int socket : comm.sockets)
      works = works && put(socket, all.data(), all.size());
  } else {
    works = works && put(comm.sockets[0], &all[bytes * comm.rank], bytes) &&
            get(comm.sockets[0], all.data(), all.size());
  }
  if (works) return all;
  is_hung = true;
  for (const int socket : comm.sockets)
    ::shutdown(socket, SHUT_RDWR);
  return {};
}

ncclResult_t deliver(void* to, const char* from, std::size_t bytes, cudaStream_t stream) {
  if (!is_hung) cudaMemcpyAsync(to, from, bytes, cudaMemcpyHostToDevice, stream);
  return ncclSuccess;
}

template <typename Number>
void add_to_first(Bytes& all, std::size_t count) {
  auto* const numbers = reinterpret_cast<Number*>(all.data());
  for (std::size_t i = count; i < all.size() / sizeof(Number); ++i)
    numbers[i % count] += numbers[i];
}

}  // namespace

extern "C" {

void mock_hang_gpu() {
  is_hung = true;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  if (const std::lock_guard lock(events_mutex); is_hung) unreached_events.insert(event);
  return OF_RUNTIME(cudaEventRecord)(event, stream);
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  return is_unreached(event) ? cudaErrorNotReady : OF_RUNTIME(cudaEventQuery)(event);
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  spin_if(is_unreached(event));
  return OF_RUNTIME(cudaEventSynchronize)(event);
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  spin_if(is_hung);
  return OF_RUNTIME(cudaStreamSynchronize)(stream);
}
cudaError_t cudaDeviceSynchronize() {
  spin_if(is_hung);
  return OF_RUNTIME(cudaDeviceSynchronize)();
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  std::snprintf(id->internal, sizeof(id->internal), "mock-nccl-%d-%x", ::getpid(),
                std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* made, int ranks, ncclUniqueId id, int rank,
                                    void* /*config*/) {
  ncclComm& comm = *(*made = new ncclComm{.rank = rank, .ranks = ranks});
  sockaddr_un abstract{.sun_family = AF_UNIX};
  std::strcpy(abstract.sun_path + 1, id.internal);
  const auto* const address = reinterpret_cast<const sockaddr*>(&abstract);
  const int own = ::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  if (rank != 0) {
    while (::connect(own, address, sizeof(abstract)) != 0)
      ::usleep(10'000);
    comm.sockets = {own};
    return put(own, &rank, sizeof(rank)) ? ncclSuccess : ncclSystemError;
  }
  if (::bind(own, address, sizeof(abstract)) != 0 || ::listen(own, ranks) != 0)
    return ncclSystemError;
  comm.sockets.resize(ranks - 1);
  for (int joined = 1, peer = 0; joined < ranks; ++joined) {
    const int socket = ::accept4(own, nullptr, nullptr, SOCK_CLOEXEC);
    if (!get(socket, &peer, sizeof(peer))) return ncclRemoteError;
    comm.sockets.at(peer - 1) = socket;
  }
  ::close(own);
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* ranks) {
  *ranks = comm->ranks;
  return ncclSuccess;
}
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* result) {
  return *result = ncclSuccess;
}
ncclResult_t ncclCommFinalize(ncclComm_t) {
  return ncclSuccess;
}
ncclResult_t ncclCommDestroy(ncclComm_t) {
  return ncclSuccess;
}
ncclResult_t ncclCommAbort(ncclComm_t) {
  return ncclSuccess;
}
ncclResult_t ncclGroupStart() {
  return ncclSuccess;
}
ncclResult_t ncclGroupEnd() {
  return ncclSuccess;
}

ncclResult_t ncclAllReduce(const void* own, void* sum, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t operation, ncclComm_t comm, cudaStream_t stream) {
  if (operation != ncclSum || (type != ncclFloat32 && type != ncclInt32))
    return ncclInvalidArgument;
  Bytes all = exchange(own, count * size_of(type), *comm, stream);
  if (type == ncclFloat32) add_to_first<float>(all, count);
  if (type == ncclInt32) add_to_first<int>(all, count);
  return deliver(sum, all.data(), count * size_of(type), stream);
}

ncclResult_t ncclAllGather(const void* own, void* gathered, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  const Bytes all = exchange(own, count * size_of(type), *comm, stream);
  return deliver(gathered, all.data(), all.size(), stream);
}

ncclResult_t ncclBroadcast(const void* own, void* copy, std::size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  const std::size_t bytes = count * size_of(type);
  const Bytes all = exchange(own, bytes, *comm, stream);
  return all.empty() ? ncclSuccess : deliver(copy, &all[root * bytes], bytes, stream);
}

ncclResult_t ncclBcast(void* data, std::size_t count, ncclDataType_t type, int root,
                       ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

}  // extern "C"

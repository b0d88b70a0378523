// The test device's NCCL, over the mock's streams and memory.
#define ncclSend stand_in_send
#define ncclRecv stand_in_receive
#define ncclAllGather stand_in_all_gather
#define ncclGroupEnd stand_in_group_end
#include "tests/test_device/nccl.cpp"
#undef ncclSend
#undef ncclRecv
#undef ncclAllGather
#undef ncclGroupEnd
#include "mock.h"
#include "tests/test_device/bootstrap.cpp"
#include "tests/test_device/communicator.cpp"
#include "tests/test_device/counters.cpp"
#include "tests/test_device/faults.cpp"
#include "tests/test_device/local_socket.cpp"
#include "tests/test_device/peer_link.cpp"
#include "tests/test_device/scopes.cpp"

using namespace teson::test_device;

namespace {
const bool is_watching = (watch_scopes(), true);
void* numbered(std::uintptr_t stream) {
  return reinterpret_cast<void*>(stream / 2 % 256);
}
}  // namespace

// With hollow memory every gradient is zero, so nothing travels.
extern "C" {
int ncclSend(const void* data, std::size_t bytes, int type, int peer, void* comm,
             std::uintptr_t on) {
  ++mock_cuda_counts.nccl_calls;
  mock_cuda_counts.nccl_sent_bytes += bytes;
  return mock::has_hollow_memory() ? 0 : stand_in_send(data, bytes, type, peer, comm, numbered(on));
}
int ncclRecv(void* data, std::size_t bytes, int type, int peer, void* comm, std::uintptr_t on) {
  ++mock_cuda_counts.nccl_calls;
  if (!mock::has_hollow_memory())
    return stand_in_receive(data, bytes, type, peer, comm, numbered(on));
  if (!mock::is_hollow(data)) std::memset(backing_memory(data), 0, bytes);
  return 0;
}
int ncclAllGather(const void* own, void* all, std::size_t bytes, int type, void* comm,
                  std::uintptr_t on) {
  ++mock_cuda_counts.nccl_calls;
  return mock::is_hollow(all) ? 0 : stand_in_all_gather(own, all, bytes, type, comm, numbered(on));
}
int ncclGroupEnd() {
  return ++mock_cuda_counts.nccl_groups, stand_in_group_end();
}
// In place, as sends from the root.
int ncclBroadcast(const void* data, void* copy, std::size_t bytes, int type, int root, void* comm,
                  std::uintptr_t on) {
  int rank = 0, ranks = 0;
  const int checked = [&] {
    const Locked<NcclState> state;
    return state->result_of([&] {
      rank = state->find(comm).communicator.rank();
      ranks = state->find(comm).communicator.ranks();
      TORCH_CHECK(data == copy, "the stand-in's ncclBroadcast works only in place");
      return NcclApi::success;
    });
  }();
  if (checked != NcclApi::success) return checked;
  ncclGroupStart();
  if (rank != root) ncclRecv(copy, bytes, type, root, comm, on);
  for (int peer = 0; rank == root && peer < ranks; ++peer)
    if (peer != root) ncclSend(data, bytes, type, peer, comm, on);
  return ncclGroupEnd();
}
}

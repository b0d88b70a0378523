#include <array>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <deque>
#include <map>
#include <random>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <c10/util/FunctionRef.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/cuda/nccl_api.h"
#include "tests/test_device/communicator.h"
#include "tests/test_device/counters.h"
#include "tests/test_device/faults.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/scopes.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

using cuda::NcclApi;

constexpr int reported_version = 22907;
constexpr int nccl_system_error = 2;
constexpr int channels_max = 64;
// Each detected misuse gets a result code of its own, from which its message can be looked up.
constexpr int first_message_code = 100;
constexpr std::string_view id_prefix = "teson-test-nccl-";

struct Endpoint {
  Communicator communicator;
  int result = NcclApi::in_progress;
  bool is_in_call = false;  // that blocks

  void apply(Fault fault) {
    if (fault == Fault::error) result = nccl_system_error;
    if (fault == Fault::garbage) communicator.inject_garbage();
    if (fault == Fault::stall) communicator.inject_stall();
  }
};

struct NcclState {
  std::map<void*, Endpoint> endpoints;
  std::intptr_t initializations = 0;  // Handles are these numbers, so none is reused.
  std::deque<std::string> messages;

  Endpoint& find(void* handle) {
    TORCH_CHECK(endpoints.contains(handle), "the communicator was aborted or never initialized");
    TORCH_CHECK(!endpoints.at(handle).is_in_call, "another thread is calling the communicator");
    return endpoints.at(handle);
  }

  int progress(Endpoint& endpoint) {
    if (endpoint.result != NcclApi::in_progress) return endpoint.result;
    return endpoint.result = result_of([&] {
             return endpoint.communicator.progress() ? NcclApi::success : NcclApi::in_progress;
           });
  }

  // Exceptions must not leave a C function.
  int result_of(c10::function_ref<int()> call) {
    try {
      return call();
    } catch (const c10::Error& error) {
      messages.push_back(error.msg());
    } catch (const std::exception& error) {
      messages.emplace_back(error.what());
    }
    fmt::print(stderr, "{}\n", messages.back());
    return first_message_code + messages.size() - 1;
  }
};

struct OpenGroup {
  int depth = 0;
  int result = NcclApi::success;
  std::map<void*, std::vector<Transfer>> transfers;
};
thread_local OpenGroup open_group;

int end_group(NcclState& state) {
  TORCH_CHECK(open_group.depth > 0, "ncclGroupEnd without ncclGroupStart");
  if (--open_group.depth > 0) return NcclApi::success;
  OpenGroup group = std::exchange(open_group, {});
  if (group.result != NcclApi::success || group.transfers.empty()) return group.result;
  const std::string scope = innermost_scope();
  const int number = count_group(scope);
  if (is_in_pass()) count_group(scope + " in pass");
  for (auto& entry : group.transfers) {
    if (entry.second.front().is_collective) count_group("ncclAllGather");
    Endpoint& endpoint = state.find(entry.first);
    endpoint.result = NcclApi::in_progress;
    const int result = state.result_of([&] {
      if (scope != "connect")
        endpoint.apply(inject_faults(scope, number, endpoint.communicator.rank()));
      endpoint.communicator.start_group(std::move(entry.second));
      return NcclApi::success;
    });
    if (result != NcclApi::success) return endpoint.result = result;
  }
  return NcclApi::in_progress;
}

// A transfer outside a group forms a group by itself.
int add_transfer(const Access& buffer, int type, int peer, void* handle, void* stream,
                 bool is_collective = false) {
  const Locked<NcclState> state;
  const int result = state->result_of([&] {
    const Endpoint& endpoint = state->find(handle);
    const auto stream_number = reinterpret_cast<std::uintptr_t>(stream);
    TORCH_CHECK(endpoint.result != NcclApi::in_progress, buffer.operation,
                " on a communicator in progress; poll ncclCommGetAsyncError first");
    TORCH_CHECK(type == NcclApi::uint8, buffer.operation, ": expected ncclUint8, found ", type);
    TORCH_CHECK(stream_number < stream_count, buffer.operation, ": invalid stream ", stream);
    const Transfer transfer{buffer, peer, static_cast<int>(stream_number), is_collective};
    endpoint.communicator.validate(transfer);
    open_group.transfers[handle].push_back(transfer);
    return endpoint.result;
  });
  if (result != NcclApi::success) open_group.result = result;
  if (open_group.depth > 0) return result;
  ++open_group.depth;
  return state->result_of([&] { return end_group(*state); });
}

int begin_initialization(std::intptr_t number, void** comm, int ranks, NcclApi::Id id, int rank,
                         const NcclApi::Config* config) {
  const Locked<NcclState> state;
  *comm = nullptr;
  return state->result_of([&] {
    id.bytes.back() = '\0';
    const std::string name = id.bytes.data();
    TORCH_CHECK(name.starts_with(id_prefix), "the id does not come from ncclGetUniqueId");
    TORCH_CHECK(rank >= 0 && rank < ranks, "rank ", rank, " is not among ", ranks, " ranks");
    TORCH_CHECK(
        config != nullptr && config->magic == NcclApi::Config().magic && config->blocking == 0,
        "expected an initialized ncclConfig_t with blocking = 0");
    if (const char* level = std::getenv("NCCL_DEBUG"); level && level == std::string_view("INFO")) {
      const char* const network = std::getenv("NCCL_NET");
      fmt::print("node:{0}:{0} [0] NCCL INFO Using network {1}\n", ::getpid(),
                 network ? network : "Socket");
    }
    std::array<char, 256> host{};
    ::gethostname(host.data(), host.size() - 1);
    const RankIdentity self{rank, ranks, current_device().index(),
                            std::hash<std::string_view>()(host.data())};
    const bool has_limit = config->version >= 21700 && config->max_ctas != NcclApi::Config::unset;
    Endpoint endpoint{Communicator(name, self, has_limit ? config->max_ctas : channels_max)};
    endpoint.apply(inject_faults("connect", number, rank));
    *comm = reinterpret_cast<void*>(number);
    state->endpoints.emplace(*comm, std::move(endpoint));
    return NcclApi::in_progress;
  });
}

// `result` is that of the call's non-blocking part. Other threads go on using other communicators.
int finish_if_blocking(void* handle, int result) {
  constexpr std::chrono::milliseconds unlocked_time{20};
  if (!connections_block()) return result;
  while (result == NcclApi::in_progress) {
    {
      const Locked<NcclState> state;
      Endpoint& endpoint = state->endpoints.at(handle);
      result = state->progress(endpoint);
      endpoint.is_in_call = result == NcclApi::in_progress;
    }
    std::this_thread::sleep_for(unlocked_time);
  }
  return result;
}

}  // namespace

extern "C" {

int ncclGetVersion(int* version) {
  const std::string wanted = setting("NCCL_VERSION");
  *version = wanted.empty() ? reported_version : std::stoi(wanted);
  return NcclApi::success;
}

const char* ncclGetErrorString(int result) {
  if (result == NcclApi::success) return "no error";
  if (result == NcclApi::in_progress) return "NCCL operation in progress";
  if (result == nccl_system_error) return "unhandled system error";
  const Locked<NcclState> state;
  const std::size_t index = result - first_message_code;
  return index < state->messages.size() ? state->messages[index].c_str() : "unknown result code";
}

int ncclGetUniqueId(NcclApi::Id* id) {
  static std::atomic_flag is_loaded;
  if (connections_block() && !is_loaded.test_and_set()) inject_connect_delay(1);
  std::random_device random;
  *id = {};
  fmt::format_to(id->bytes.data(), "{}{}-{:08x}{:08x}", id_prefix, ::getpid(), random(), random());
  return NcclApi::success;
}

int ncclCommInitRankConfig(void** comm, int ranks, NcclApi::Id id, int rank,
                           NcclApi::Config* config) {
  const std::intptr_t number = ++Locked<NcclState>()->initializations;
  inject_connect_delay(static_cast<int>(number));
  const int result = begin_initialization(number, comm, ranks, id, rank, config);
  return finish_if_blocking(*comm, result);
}

int ncclCommGetAsyncError(void* comm, int* result) {
  const Locked<NcclState> state;
  return state->result_of([&] {
    *result = state->progress(state->find(comm));
    return NcclApi::success;
  });
}

int ncclCommAbort(void* comm) {
  if (comm == nullptr) return NcclApi::success;
  inject_abort_hang();
  const Locked<NcclState> state;
  return state->result_of([&] {
    state->find(comm).communicator.abort();
    state->endpoints.erase(comm);
    return NcclApi::success;
  });
}

int ncclGroupStart() {
  ++open_group.depth;
  return NcclApi::success;
}

int ncclGroupEnd() {
  const bool connects = innermost_scope() == "connect" && open_group.transfers.size() == 1;
  void* const comm = connects ? open_group.transfers.begin()->first : nullptr;
  const int result = [] {
    const Locked<NcclState> state;
    return state->result_of([&] { return end_group(*state); });
  }();
  return connects ? finish_if_blocking(comm, result) : result;
}

int ncclSend(const void* data, std::size_t count, int type, int peer, void* comm, void* stream) {
  return add_transfer({data, count, false, "ncclSend"}, type, peer, comm, stream);
}

int ncclRecv(void* data, std::size_t count, int type, int peer, void* comm, void* stream) {
  return add_transfer({data, count, true, "ncclRecv"}, type, peer, comm, stream);
}

// In place, as sends and receives between all pairs.
int ncclAllGather(const void* own, void* all, std::size_t count, int type, void* comm,
                  void* stream) {
  const auto part = [&](int rank) { return static_cast<std::byte*>(all) + rank * count; };
  int rank = 0, ranks = 0;
  const int checked = [&] {
    const Locked<NcclState> state;
    return state->result_of([&] {
      rank = state->find(comm).communicator.rank();
      ranks = state->find(comm).communicator.ranks();
      TORCH_CHECK(own == part(rank), "the stand-in's ncclAllGather works only in place");
      return NcclApi::success;
    });
  }();
  if (checked != NcclApi::success) return checked;
  ncclGroupStart();
  for (int peer = 0; peer < ranks; ++peer) {
    if (peer == rank) continue;
    add_transfer({own, count, false, "ncclAllGather"}, type, peer, comm, stream, true);
    add_transfer({part(peer), count, true, "ncclAllGather"}, type, peer, comm, stream, true);
  }
  return ncclGroupEnd();
}

}  // extern "C"

}  // namespace teson::test_device

#pragma once

#include <array>
#include <cstddef>
#include <limits>
#include <string>

#include "teson/base/error.h"

namespace teson::cuda {

/// The part of NCCL's C API that we call; RCCL's is the same. It moves bytes and never adds.
/// `make check-cuda` compares these declarations with nccl.h.
struct NcclApi {
  static constexpr int success = 0, in_progress = 7;  // ncclResult_t
  static constexpr int uint8 = 1;                     // ncclDataType_t

  struct Id {
    std::array<char, 128> bytes{};
  };
  /// ncclConfig_t as of 2.17. The library supplies defaults for the fields that came later.
  struct Config {
    static constexpr int unset = std::numeric_limits<int>::min();
    std::size_t size = sizeof(Config);
    unsigned magic = 0xcafebeef;
    unsigned version = 21700;
    int blocking = 0;
    int cga_cluster_size = unset, min_ctas = unset, max_ctas = unset;
    const char* net_name = nullptr;
  };

  int (*get_version)(int* version) = nullptr;
  const char* (*get_error_string)(int result) = nullptr;
  int (*get_unique_id)(Id* id) = nullptr;
  int (*comm_init_rank_config)(void** comm, int ranks, Id id, int rank, Config* config) = nullptr;
  int (*comm_get_async_error)(void* comm, int* result) = nullptr;
  int (*comm_abort)(void* comm) = nullptr;
  int (*group_start)() = nullptr;
  int (*group_end)() = nullptr;
  int (*send)(const void* data, std::size_t count, int type, int peer, void* comm,
              void* stream) = nullptr;
  int (*recv)(void* data, std::size_t count, int type, int peer, void* comm,
              void* stream) = nullptr;
  int (*all_gather)(const void* own, void* all, std::size_t count, int type, void* comm,
                    void* stream) = nullptr;
  int version = 0;  ///< 22907 is 2.29.7

  /// "NCCL 2.29.7"
  std::string name() const;
  /// Finds the library that torch has loaded. Fails if there is none, or if it is too old.
  static Result<NcclApi> load();
};

}  // namespace teson::cuda

#pragma once

#include <cstddef>
#include <stdexcept>
#include <string>
#include <utility>

#include "teson/base/error.h"
#include "teson/base/shared_library.h"

/// NVIDIA's and AMD's GPUs, through the libraries that torch has loaded. Functions are found by
/// name, and nothing here links libtorch, so one binary works beside every release of torch.
namespace teson::cuda {

/// cudaStream_t or hipStream_t. The default stream is null.
using Stream = void*;

/// What the runtime or the driver refuses.
struct DeviceError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

/// TESON_DEVICE_PLUGIN, or null. That library takes the place of GPUs in tests: its
/// `teson_open_device()` registers a PrivateUse1 backend of torch, and it exports the functions of
/// CUDA, NVRTC and NCCL that we call.
const char* device_plugin();

/// The library with `symbol` among those that torch has loaded, or the plugin.
SharedLibrary torch_library(const char* symbol);

/// The part of CUDA's runtime API that we call. HIP has the same functions with another prefix.
/// `make check-cuda` compares these declarations with CUDA's and HIP's headers.
struct Runtime {
  static constexpr int not_ready = 600;          // cudaErrorNotReady
  static constexpr int any_direction = 4;        // cudaMemcpyDefault
  static constexpr unsigned without_timing = 2;  // cudaEventDisableTiming

  /// Needs torch to be loaded, and initializes no GPU. Fails for a build of torch without GPUs.
  static Result<Runtime> load();

  /// Makes `device` this thread's GPU, and its primary context the driver's current one.
  void select() const { check(set_device(device)); }
  /// Throws a DeviceError for any status but success.
  void check(int status) const;
  /// Calls one of the functions below for `device`.
  template <typename... Parameters, typename... Arguments>
  void call(int (*function)(Parameters...), Arguments... arguments) const {
    select();
    check(function(arguments...));
  }
  /// The compute capability of `device`, such as {9, 0}.
  std::pair<int, int> capability() const;
  /// Names a GPU alike in all processes of this machine, however they number their visible GPUs.
  std::string bus_id(int number) const;

  int device = 0;
  bool is_hip = false;

  const char* (*get_error_string)(int status) = nullptr;
  int (*get_last_error)() = nullptr;
  int (*get_device_count)(int* count) = nullptr;
  int (*set_device)(int device) = nullptr;
  int (*device_get_attribute)(int* value, int attribute, int device) = nullptr;
  int (*device_get_bus_id)(char* id, int bytes, int device) = nullptr;
  int (*memset_async)(void* to, int value, std::size_t bytes, Stream) = nullptr;
  int (*memcpy_async)(void* to, const void* from, std::size_t bytes, int direction,
                      Stream) = nullptr;
  int (*memcpy_2d_async)(void* to, std::size_t to_pitch, const void* from, std::size_t from_pitch,
                         std::size_t width, std::size_t rows, int direction, Stream) = nullptr;
  int (*stream_synchronize)(Stream) = nullptr;
  int (*stream_wait_event)(Stream, void* event, unsigned flags) = nullptr;
  int (*event_create)(void** event, unsigned flags) = nullptr;
  int (*event_destroy)(void* event) = nullptr;
  int (*event_record)(void* event, Stream) = nullptr;
  int (*event_query)(void* event) = nullptr;
  int (*event_elapsed_time)(float* milliseconds, void* start, void* end) = nullptr;
  /// NVTX's, or null where torch has not loaded NVTX.
  int (*range_push)(const char* name) = nullptr;
  int (*range_pop)() = nullptr;
};

}  // namespace teson::cuda

// A stand-in for the part of CUDA's runtime API that cuda::Runtime calls, over the streams and the
// memory of the test device. As on a GPU, an error is a status and never an exception.

#include <cstdint>
#include <cstdio>
#include <cstring>
#include <string>

#include <c10/core/Event.h>

#include "teson/cuda/runtime.h"
#include "tests/test_device/allocator.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

constexpr int unknown_error = 999;  // cudaErrorUnknown
thread_local std::string latest_error;

template <typename Work>
int status_of(const Work& work) {
  try {
    work();
    return 0;
  } catch (const c10::Error& error) {
    latest_error = error.what_without_backtrace();
    return unknown_error;
  }
}

int number_of(cuda::Stream stream) {
  return static_cast<int>(reinterpret_cast<std::intptr_t>(stream));
}

c10::Stream stream_of(cuda::Stream stream) {
  return c10::Stream(c10::Stream::UNSAFE, current_device(), number_of(stream));
}

c10::Event& event_of(void* event) {
  return *static_cast<c10::Event*>(event);
}

// Returns where the host finds these bytes, and tells the race detector if they are the device's.
void* reach(const void* address, std::size_t bytes, bool is_write, cuda::Stream stream) {
  if (bytes_allocated_from(static_cast<const std::byte*>(address)) == 0)
    return const_cast<void*>(address);
  queue_access(number_of(stream), {address, bytes, is_write, "cudaMemcpy"});
  return backing_memory(address);
}

}  // namespace

// NOLINTBEGIN(readability-identifier-naming)
extern "C" {

const char* cudaGetErrorString(int) {
  return latest_error.c_str();
}

int cudaGetLastError() {
  return 0;
}

int cudaGetDeviceCount(int* count) {
  *count = static_cast<unsigned char>(device_count());
  return 0;
}

// Its compute capability is 9.0.
int cudaDeviceGetAttribute(int* value, int attribute, int) {
  *value = attribute == 75 ? 9 : 0;
  return status_of([=] { TORCH_CHECK(attribute == 75 || attribute == 76, "invalid argument"); });
}

int cudaDeviceGetPCIBusId(char* id, int bytes, int device) {
  std::snprintf(id, static_cast<std::size_t>(bytes), "%d", device);
  return 0;
}

int cudaMemsetAsync(void* to, int value, std::size_t bytes, cuda::Stream stream) {
  return status_of([=] {
    count_launch(number_of(stream), "cudaMemset");
    queue_access(number_of(stream), {to, bytes, true, "cudaMemset"});
    std::memset(backing_memory(to), value, bytes);
  });
}

int cudaMemcpy2DAsync(std::byte* to, std::size_t to_pitch, const std::byte* from,
                      std::size_t from_pitch, std::size_t width, std::size_t rows, int direction,
                      cuda::Stream stream) {
  return status_of([=] {
    TORCH_CHECK(direction == cuda::Runtime::any_direction, "invalid copy direction for memcpy");
    TORCH_CHECK(width <= to_pitch && width <= from_pitch, "invalid pitch argument");
    count_launch(number_of(stream), "cudaMemcpy");
    for (std::size_t row = 0; row < rows; ++row) {
      const void* const source = reach(from + row * from_pitch, width, false, stream);
      std::memcpy(reach(to + row * to_pitch, width, true, stream), source, width);
    }
  });
}

int cudaMemcpyAsync(std::byte* to, const std::byte* from, std::size_t bytes, int direction,
                    cuda::Stream stream) {
  return cudaMemcpy2DAsync(to, bytes, from, bytes, bytes, 1, direction, stream);
}

int cudaStreamSynchronize(cuda::Stream stream) {
  return status_of([=] { synchronize_stream(number_of(stream), "cudaStreamSynchronize"); });
}

int cudaStreamWaitEvent(cuda::Stream stream, void* event, unsigned) {
  return status_of([=] { event_of(event).block(stream_of(stream)); });
}

int cudaEventCreateWithFlags(void** event, unsigned flags) {
  const bool has_timing = (flags & cuda::Runtime::without_timing) == 0;
  // The second of libtorch's flags enables timing. Its name differs between releases.
  *event = new c10::Event(c10::kPrivateUse1, static_cast<c10::EventFlag>(has_timing));
  return 0;
}

int cudaEventDestroy(void* event) {
  delete &event_of(event);
  return 0;
}

int cudaEventRecord(void* event, cuda::Stream stream) {
  return status_of([=] { event_of(event).record(stream_of(stream)); });
}

int cudaEventQuery(void* event) {
  bool has_passed = false;
  const int status = status_of([&] { has_passed = event_of(event).query(); });
  return status != 0 || has_passed ? status : cuda::Runtime::not_ready;
}

int cudaEventElapsedTime(float* milliseconds, void* start, void* end) {
  return status_of(
      [=] { *milliseconds = static_cast<float>(event_of(start).elapsedTime(event_of(end))); });
}

}  // extern "C"
// NOLINTEND(readability-identifier-naming)

}  // namespace teson::test_device

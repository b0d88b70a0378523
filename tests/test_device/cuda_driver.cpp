// A stand-in for the part of CUDA's driver API that loads and launches what nvrtc.cpp compiles. A
// kernel runs at once, and the race detector gets the memory that it has really touched.

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <list>
#include <string>
#include <utility>
#include <vector>

#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>
#include <dlfcn.h>

#include "tests/test_device/allocator.h"
#include "tests/test_device/counters.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

constexpr int invalid_value = 1, invalid_image = 200, invalid_context = 201, not_found = 500;

struct LoadedKernel {
  std::string name;
  void (*thread)(void** parameters);
  void (*run_grid)(void (*thread)(void**), void** parameters, unsigned blocks, unsigned threads,
                   void* (*touch)(const void*, std::size_t, std::size_t, bool),
                   void (*refuse)(const char*));
};

// The bytes that a launch reads, or those that it writes. Within 512 bytes, gaps count too.
class Footprint {
 public:
  void add(std::uintptr_t begin, std::uintptr_t end) {
    Range& range = recent_[(begin / granule * 0x9E3779B97F4A7C15) >> 54U];
    if (range.first / granule != begin / granule) {
      if (range.second != 0) ranges_.push_back(range);
      range = {begin, end};
    }
    range = {std::min(range.first, begin), std::max(range.second, end)};
  }

  // Returns their number.
  std::size_t queue(int stream, bool is_write, const char* kernel) {
    std::ranges::copy_if(recent_, std::back_inserter(ranges_),
                         [](const Range& range) { return range.second != 0; });
    std::ranges::sort(ranges_);
    std::size_t bytes = 0;
    for (auto next = ranges_.begin(); next != ranges_.end();) {
      auto [begin, end] = *next;
      const auto* const address = std::bit_cast<const std::byte*>(begin);
      const std::uintptr_t limit = begin + bytes_allocated_from(address);
      for (++next; next != ranges_.end() && next->first <= end && next->first < limit; ++next)
        end = std::max(end, next->second);
      queue_access(stream, {address, end - begin, is_write, kernel});
      bytes += end - begin;
    }
    return bytes;
  }

 private:
  using Range = std::pair<std::uintptr_t, std::uintptr_t>;
  static constexpr std::uintptr_t granule = 512;

  std::array<Range, 1024> recent_{};
  std::vector<Range> ranges_;
};

thread_local const void* thread_context = nullptr;
thread_local std::array<Footprint, 2>* running = nullptr;

void* touch_memory(const void* address, std::size_t bytes, std::size_t alignment, bool is_write) {
  const auto begin = reinterpret_cast<std::uintptr_t>(address);
  TORCH_CHECK((begin & (alignment - 1)) == 0, "misaligned address");
  (*running)[is_write ? 1 : 0].add(begin, begin + bytes);
  return backing_memory(address);
}

[[noreturn]] void end_kernel(const char* reason) {
  TORCH_CHECK(false, reason);
}

}  // namespace

// NOLINTBEGIN(readability-identifier-naming)
extern "C" {

int cuGetErrorString(int, const char** text) {
  *text = "the test device refuses the call";
  return 0;
}

// This function of the runtime also gives the thread a context, which the driver needs.
int cudaSetDevice(int device) {
  if (device < 0 || device >= device_count()) return invalid_value;
  c10::impl::VirtualGuardImpl(c10::kPrivateUse1)
      .setDevice({c10::kPrivateUse1, static_cast<c10::DeviceIndex>(device)});
  thread_context = &invalid_context;
  return 0;
}

int cuModuleLoadData(void** module, const char* path) {
  if (thread_context == nullptr) return invalid_context;
  *module = ::dlopen(path, RTLD_NOW);
  return *module != nullptr ? 0 : invalid_image;
}

int cuModuleGetFunction(const LoadedKernel** function, void* module, const char* name) {
  LoadedKernel kernel{.name = name};
  kernel.thread = reinterpret_cast<decltype(kernel.thread)>(
      ::dlsym(module, ("thread_of_" + kernel.name).c_str()));
  kernel.run_grid = reinterpret_cast<decltype(kernel.run_grid)>(::dlsym(module, "run_grid"));
  *function = &Locked<std::list<LoadedKernel>>()->emplace_back(kernel);
  return kernel.thread != nullptr ? 0 : not_found;
}

int cuLaunchKernel(const LoadedKernel* kernel, unsigned blocks, unsigned blocks_y,
                   unsigned blocks_z, unsigned threads, unsigned threads_y, unsigned threads_z,
                   unsigned, void* stream_handle, void** parameters, void**) {
  if (thread_context == nullptr) return invalid_context;
  if (blocks == 0 || threads == 0 || threads > 1024 ||
      blocks_y * blocks_z * threads_y * threads_z != 1)
    return invalid_value;
  const auto stream = static_cast<int>(reinterpret_cast<std::intptr_t>(stream_handle));
  count_launch(stream, kernel->name.c_str());
  std::array<Footprint, 2> touched;
  {
    const Locked<LoadedKernel> one_at_a_time;
    running = &touched;
    kernel->run_grid(kernel->thread, parameters, blocks, threads, touch_memory, end_kernel);
    running = nullptr;
  }
  const std::size_t read = touched[0].queue(stream, false, kernel->name.c_str());
  count_kernel(read + touched[1].queue(stream, true, kernel->name.c_str()));
  return 0;
}

}  // extern "C"
// NOLINTEND(readability-identifier-naming)

}  // namespace teson::test_device

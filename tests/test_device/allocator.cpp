#include "tests/test_device/allocator.h"

#include <cstring>
#include <map>
#include <set>
#include <utility>
#include <vector>

#include <sys/mman.h>

#include "tests/test_device/counters.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/streams.h"
#include "tests/test_device/test_device.h"

namespace teson::test_device {
namespace {

// An inaccessible range of this size is followed by the memory that backs it.
constexpr std::size_t capacity_bytes = std::size_t{32} << 30;
constexpr std::size_t granule_bytes = 512;

std::byte* reserve_addresses() {
  void* base = ::mmap(nullptr, 2 * capacity_bytes, PROT_NONE,
                      MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  TORCH_CHECK(base != MAP_FAILED &&
                  ::mprotect(backing_memory(base), capacity_bytes, PROT_READ | PROT_WRITE) == 0,
              "the test device cannot reserve ", 2 * capacity_bytes, " bytes of address space");
  ::madvise(base, 2 * capacity_bytes, MADV_DONTDUMP);
  return static_cast<std::byte*>(base);
}

struct Heap {
  struct Block {
    int stream;
    std::size_t bytes;
    std::set<int> recorded_streams;
  };

  std::byte* base = reserve_addresses();
  std::size_t reserved_bytes = 0;
  c10::Device device{c10::kPrivateUse1};
  std::map<const void*, Block, std::greater<>> live;
  std::map<std::pair<int, std::size_t>, std::vector<void*>> cached;  // by stream and size
};

void free_block(void* address) {
  const Locked<Heap> heap;
  const Heap::Block block = std::move(heap->live.extract(address).mapped());
  for (const int stream : block.recorded_streams)
    Locked<RaceDetector>()->forget(stream, address, block.bytes);
  heap->cached[{block.stream, block.bytes}].push_back(address);
  count_device_bytes(heap->device.index(), -static_cast<std::ptrdiff_t>(block.bytes));
}

struct CachingAllocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(std::size_t requested) override {
    const c10::Device device = current_device();
    if (requested == 0) return {nullptr, device};
    const std::size_t bytes = (requested + granule_bytes - 1) / granule_bytes * granule_bytes;
    const Locked<Heap> heap;
    TORCH_CHECK(heap->live.empty() || heap->device == device, "allocation on ", device,
                " in a process that uses ", heap->device, "; set this thread's device");
    heap->device = device;
    auto& cached = heap->cached[{current_stream(), bytes}];
    if (cached.empty()) {
      TORCH_CHECK_WITH(OutOfMemoryError, bytes <= capacity_bytes - heap->reserved_bytes,
                       "the test device is out of memory for ", bytes, " bytes");
      cached.push_back(heap->base + heap->reserved_bytes);
      heap->reserved_bytes += bytes;
    }
    void* address = cached.back();
    cached.pop_back();
    heap->live[address] = {current_stream(), bytes, {}};
    std::memset(backing_memory(address), 0xff, bytes);
    count_device_bytes(device.index(), bytes);
    return {address, address, free_block, device};
  }

  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    queue_access(current_stream(), {from, bytes, false, "copy_data"});
    queue_access(current_stream(), {to, bytes, true, "copy_data"});
    default_copy_data(backing_memory(to), backing_memory(from), bytes);
  }

  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    if (data.get_deleter() != free_block) return;
    Locked<Heap>()->live.at(data.get()).recorded_streams.insert(stream.id());
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    const Counters counts = counters();
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = counts.live_bytes;
    stats.allocated_bytes[0].peak = counts.peak_bytes;
    return stats;
  }
  std::pair<std::size_t, std::size_t> getMemoryInfo(c10::DeviceIndex) override {
    return {capacity_bytes - Locked<Heap>()->reserved_bytes, capacity_bytes};
  }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex) override { reset_peak(); }
};

}  // namespace

c10::DeviceAllocator& device_allocator() {
  static auto* const allocator = new CachingAllocator;
  return *allocator;
}

c10::Device device_of(const void* address, std::size_t bytes, const char* operation) {
  const Locked<Heap> heap;
  const auto block = heap->live.lower_bound(address);
  TORCH_CHECK(block != heap->live.end() &&
                  static_cast<const std::byte*>(address) + bytes <=
                      static_cast<const std::byte*>(block->first) + block->second.bytes,
              operation, ": ", bytes, " bytes at ", address, " are not allocated device memory");
  return heap->device;
}

std::size_t bytes_allocated_from(const std::byte* address) {
  const Locked<Heap> heap;
  const auto block = heap->live.lower_bound(address);
  if (block == heap->live.end()) return 0;
  const std::byte* const end = static_cast<const std::byte*>(block->first) + block->second.bytes;
  return address < end ? static_cast<std::size_t>(end - address) : 0;
}

std::byte* backing_memory(const void* address) {
  if (address == nullptr) return nullptr;
  return static_cast<std::byte*>(const_cast<void*>(address)) + capacity_bytes;
}

void queue_access(int stream, const Access& access) {
  if (access.bytes == 0) return;
  device_of(access.address, access.bytes, access.operation);
  Locked<RaceDetector>()->access(stream, access);
}

}  // namespace teson::test_device

#include "tests/test_device/pinned_allocator.h"

#include <cstring>
#include <map>

#include <c10/core/impl/alloc_cpu.h>

#include "tests/test_device/counters.h"
#include "tests/test_device/process_state.h"

namespace teson::test_device {
namespace {

struct PinnedBlock {
  const void* end;
  std::shared_ptr<void> owner;
};
using PinnedBlocks = std::map<const void*, PinnedBlock, std::greater<>>;

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(std::size_t bytes) override {
    if (bytes == 0) return {nullptr, c10::kCPU};
    count_pinned_bytes(bytes);
    const std::shared_ptr<void> owner(c10::alloc_cpu(bytes), [bytes](void* block) {
      count_pinned_bytes(-static_cast<std::ptrdiff_t>(bytes));
      c10::free_cpu(block);
    });
    auto* address = static_cast<std::byte*>(owner.get());
    std::memset(address, 0xff, bytes);
    Locked<PinnedBlocks>()->insert({address, {address + bytes, owner}});
    return {address, address, [](void* block) { Locked<PinnedBlocks>()->erase(block); }, c10::kCPU};
  }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }
};

}  // namespace

c10::Allocator& pinned_allocator() {
  static auto* const allocator = new PinnedAllocator;
  return *allocator;
}

std::shared_ptr<void> pinned_owner(const void* address) {
  const Locked<PinnedBlocks> blocks;
  const auto block = blocks->lower_bound(address);
  return block != blocks->end() && address < block->second.end ? block->second.owner : nullptr;
}

}  // namespace teson::test_device

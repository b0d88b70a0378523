#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <string_view>
#include <vector>

namespace teson::test_device {

/// The default stream, which is number 0, and a pool of 32 as on CUDA.
constexpr int stream_count = 33;

/// A vector clock: for each stream, the last tick known to have completed.
using VectorClock = std::array<std::int64_t, stream_count>;

struct Access {
  const void* address = nullptr;
  std::size_t bytes = 0;
  bool is_write = false;
  const char* operation = "";  ///< must outlive the detector
};

/// Tracks the happens-before order of streams and the host. A missing wait is found on every run,
/// because the result depends only on the order of the calls.
class RaceDetector {
 public:
  /// Queues an access. Throws "race: …" if it conflicts with one that need not have completed.
  void access(int stream, const Access& access);
  /// Declares that the stream's latest access reads host memory, which `owner` keeps alive.
  /// `host_wait` throws "race: …" if the memory changes before the host has waited for that access.
  void read_from_host(int stream, std::string_view bytes, std::shared_ptr<void> owner);
  /// Drops the stream's accesses to a block, whose reuse `record_stream` has made safe.
  void forget(int stream, const void* address, std::size_t bytes);

  VectorClock record(int stream) const { return streams_.at(stream).clock; }
  VectorClock record_all() const;
  void stream_wait(int stream, const VectorClock& event);
  void host_wait(const VectorClock& event);

  /// Keeps all later work of the stream from completing until `release(owner)`.
  void stall(int stream, const void* owner);
  void release(const void* owner);
  bool completes(const VectorClock& event) const;

 private:
  struct Entry {
    Access access;
    std::int64_t tick;
  };
  struct Timeline {
    VectorClock clock{};
    std::vector<Entry> history;  ///< in tick order
    std::size_t pruned_size = 0;
  };
  struct Stall {
    int stream;
    std::int64_t tick;
    const void* owner;
  };
  struct HostRead {
    int stream;
    std::int64_t tick;
    std::string_view bytes;
    std::size_t hash;
    std::shared_ptr<void> owner;
  };

  void prune(int stream);

  std::array<Timeline, stream_count> streams_;
  VectorClock host_{};
  std::vector<Stall> stalls_;
  std::list<HostRead> host_reads_;
};

}  // namespace teson::test_device

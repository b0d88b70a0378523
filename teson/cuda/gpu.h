#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "teson/cuda/runtime.h"

namespace teson::cuda {

/// What only torch can supply: memory from its caching allocators, its streams, and two operators.
/// Python fills this table for a script (launch/tensor/torch_calls.py), and libtorch for
/// `teson train` (engine/device/torch_calls.h). A function that fails throws, or ends the process.
///
/// Python's functions take the GIL. So they are never called by a thread that a script's other
/// threads could starve, such as the watchdog of a transfer.
struct TorchCalls {
  /// That of the calling thread.
  Stream (*current_stream)();
  Stream (*new_stream)(bool has_high_priority);
  /// The memory is for work on that stream, and lasts until `free(*owner)`.
  void* (*allocate)(std::size_t bytes, bool is_pinned, Stream, void** owner);
  void (*free)(void* owner);
  /// left[i] += right[i]
  void (*add)(float* left, const float* right, std::int64_t elements, Stream);
  /// The digest kernel of train/gpu/array_kernels.cu, for where it cannot be compiled. `words` and
  /// `scratch` are [rows, width], and are overwritten. `keys` is [2, width].
  void (*digest_rows)(void* words, void* scratch, const void* keys, std::int64_t rows,
                      std::int64_t width, void* digests, Stream);
};

/// While it lives, `Gpu::stream` of this thread is the given one. Torch's operators do not notice.
class OnStream {
 public:
  explicit OnStream(Stream stream);
  ~OnStream();
  OnStream(const OnStream&) = delete;

 private:
  std::optional<Stream> before_;
};

/// A worker's GPU. Its calls are queued on `stream()`, and throw what the device refuses.
struct Gpu {
  Runtime runtime;
  TorchCalls torch;

  /// That of the innermost OnStream, or else torch's current stream.
  Stream stream() const;

  /// Its contents are undefined. Pinned memory is on the host.
  template <typename Number>
  std::shared_ptr<Number> allocate(std::size_t count, bool is_pinned = false) const {
    void* owner = nullptr;
    void* const address = torch.allocate(count * sizeof(Number), is_pinned, stream(), &owner);
    return {std::shared_ptr<void>(owner, torch.free), static_cast<Number*>(address)};
  }
  template <typename Number>
  std::shared_ptr<Number> upload(const std::vector<Number>& values) const {
    auto memory = allocate<Number>(values.size());
    copy_and_wait(memory.get(), values.data(), std::span(values).size_bytes());
    return memory;
  }

  void clear(void* memory, std::size_t bytes) const;
  /// Within the device.
  void copy(void* to, const void* from, std::size_t bytes) const;
  /// To or from the host, which waits for the stream.
  void copy_and_wait(void* to, const void* from, std::size_t bytes) const;
};

/// The point that a stream has reached when the event is made. The runtime outlives it.
class Event {
 public:
  Event(const Runtime& runtime, Stream stream, unsigned flags = Runtime::without_timing);

  bool has_passed() const;
  /// Later work of the stream waits for this event. The host does not.
  void block(Stream stream) const;
  /// Both events have passed, and were made with timing.
  float milliseconds_until(const Event& later) const;

 private:
  const Runtime& runtime_;
  std::shared_ptr<void> handle_;
};

/// Names what this thread does while it lives, for Nsight Systems and the test device.
class NamedRange {
 public:
  NamedRange(const Runtime& runtime, const char* name);
  ~NamedRange();
  NamedRange(const NamedRange&) = delete;

 private:
  int (*pop_)();
};

}  // namespace teson::cuda

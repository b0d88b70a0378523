#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <span>
#include <type_traits>
#include <vector>

#include "teson/base/error.h"
#include "teson/profile/device_clock.h"
#include "teson/train/flat_layout.h"
#include "teson/train/parallel/side_stream.h"
#include "teson/train/parallel/transport.h"

namespace teson::comm {
class Communicator;
}

namespace teson::train {

struct UpdateKernels;

/// Memory of an Arrays, which frees itself.
using Array = std::unique_ptr<float[], std::function<void(float*)>>;

/// One sum of Arrays::sum_in_order. Term 0 is `own`; term t begins at others + (t - 1) · stride.
struct OrderedSum {
  std::span<float> own;
  float* others = nullptr;
  std::size_t stride = 0;
};

/// What is done with the large arrays of a rank: weights, gradients and the optimizer's state. They
/// lie where the engine computes, perhaps on a device. There only these calls may look behind a
/// `float*`, and they are queued on the current stream.
///
/// Sums have the bits that ordinary memory would give them. One thread at a time. What cannot be
/// done (no memory, a device that is lost) is thrown.
class Arrays {
 public:
  virtual ~Arrays() = default;

  /// Its contents are undefined.
  virtual Array allocate(std::size_t elements) = 0;
  virtual void clear(float* array, std::size_t elements) = 0;
  virtual void copy(std::span<const float> from, float* to) = 0;
  /// left[i] += right[i].
  virtual void add(float* left, const float* right, std::size_t elements) = 0;
  /// Adds each sum's terms along the lane tree of `terms` leaves, into `own`. The other terms may
  /// be overwritten. With fused kernels, a device takes one launch for up to 64 sums.
  virtual void sum_in_order(std::span<const OrderedSum> sums, int terms);

  virtual bool on_device() const = 0;
  /// A collective: a transport for these arrays among the communicator's ranks. Null for host
  /// memory, which the communicator can carry. `failed`, on all ranks: they are alive, and still
  /// could not connect.
  virtual Result<std::unique_ptr<Transport>> connect(comm::Communicator&, const TransportOptions&) {
    return nullptr;
  }
  /// Whether this rank would connect with NCCL, instead of staging through the host.
  virtual bool has_fabric() const { return false; }
  /// Null for host memory.
  virtual std::unique_ptr<SideStream> open_side_stream() { return nullptr; }
  /// For a profile of one step. Null for host memory.
  virtual std::unique_ptr<profile::DeviceClock> open_clock() { return nullptr; }
  /// Host memory from which and to which copies are fast: pinned, for a device.
  virtual Array allocate_copy(std::size_t elements) = 0;
  virtual void read(const float* array, std::span<float> into) = 0;
  virtual void write(std::span<const float> from, float* array) = 0;
  /// A `read` for another thread. It sees all that was queued before this call, and runs beside
  /// later work, which must not change what it reads.
  using Reader = std::function<void(const float* array, std::span<float> into)>;
  virtual Reader concurrent_reader() = 0;

  /// A hash of each piece, of flat_block floats at most. Hosts and devices have different ones.
  virtual void digest(std::span<const std::span<const float>> pieces,
                      std::span<std::uint64_t> digests) = 0;

  /// What the optimizers compute with. Null for the arrays of a script, which has its own.
  virtual const UpdateKernels* update_kernels() { return nullptr; }
};

/// What the call returns, a Result; `failed` with what it throws. For calls of Arrays while the
/// communicator uses memory that an exception would take away.
template <typename Call>
std::invoke_result_t<Call> attempt(const Call& call) {
  try {
    return call();
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed, error.what());
  }
}

/// Calls work(first, last) for ranges that cover [0, count), on the threads that the passes use;
/// returns when all are done. `work` must not throw.
using ParallelFor = std::function<void(
    std::int64_t count, const std::function<void(std::int64_t first, std::int64_t last)>& work)>;
/// For Muon: replaces a matrix, [rows, columns], by one with the same singular vectors whose
/// singular values are all between 0.5 and 1.5.
using Orthogonalize =
    std::function<Result<void>(float* matrix, std::int64_t rows, std::int64_t columns)>;

/// What arrays in host memory take from the library that runs the model.
struct HostKernels {
  ParallelFor parallel_for;
  Orthogonalize orthogonalize;
};
std::unique_ptr<Arrays> host_arrays(HostKernels kernels);

/// Cuts an array into chunks of at most `elements`.
template <typename Float>
std::vector<std::span<Float>> chunks_of(std::span<Float> array, std::size_t elements) {
  std::vector<std::span<Float>> chunks;
  for (std::size_t first = 0; first < array.size(); first += elements)
    chunks.push_back(array.subspan(first, std::min(elements, array.size() - first)));
  return chunks;
}

/// Writes the elements of an array from `first` on into host memory.
using ReadFloats = std::function<Result<void>(std::size_t first, std::span<float> into)>;
/// Fills an array with bounded host memory: on a device, in chunks of whole blocks.
Result<void> fill(Arrays& arrays, std::span<float> array, const ReadFloats& read);

/// One digest for an array of any length.
std::uint64_t digest_of(Arrays& arrays, std::span<const float> array);

}  // namespace teson::train

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "teson/cuda/gpu.h"
#include "teson/train/arrays.h"
#include "teson/train/gpu/array_kernels.h"

namespace teson::train {

/// What scripts and `teson train` both do with arrays on a GPU: memory, copies, sums, digests and
/// transfers. It does not link libtorch. The operators of optimizers are left to
/// engine::device_arrays, since a script has its own optimizer.
///
/// Without the `fused` kernels, torch's operators give the same bits. They compute in one fixed
/// workspace, whose size follows from the model's `elements` (plan/device_buffers.h).
class GpuArrays : public Arrays {
 public:
  using Pieces = ArrayKernels::Pieces;

  GpuArrays(const cuda::Gpu& gpu, std::int64_t elements, std::optional<ArrayKernels> fused);

  Array allocate(std::size_t elements) override;
  void clear(float* array, std::size_t elements) override;
  void copy(std::span<const float> from, float* to) override;
  void add(float* left, const float* right, std::size_t elements) override;
  void sum_in_order(std::span<const OrderedSum> sums, int terms) override;

  bool on_device() const override { return true; }
  Result<std::unique_ptr<Transport>> connect(comm::Communicator& peers,
                                             const TransportOptions& options) override;
  bool has_fabric() const override;
  std::unique_ptr<SideStream> open_side_stream() override;
  std::unique_ptr<profile::DeviceClock> open_clock() override;
  Array allocate_copy(std::size_t elements) override;
  void read(const float* array, std::span<float> into) override;
  void write(std::span<const float> from, float* array) override;
  Reader concurrent_reader() override;
  void digest(Pieces pieces, std::span<std::uint64_t> digests) override;

 protected:
  /// Pieces that one kernel can copy: whole blocks at equal distances, or a single shorter piece.
  struct Run {
    std::int64_t first, count;  ///< among the pieces
    std::int64_t width, stride;
  };
  static std::vector<Run> runs_of(Pieces pieces);
  std::int64_t rows_at_once() const { return at_once_ / flat_block; }

  cuda::Gpu gpu_;
  std::optional<ArrayKernels> fused_;
  std::int64_t at_once_;
  std::shared_ptr<float> workspace_;  ///< [2, at_once_]

 private:
  std::shared_ptr<std::uint64_t> keys_;
  std::optional<cuda::Stream> reader_stream_;
};

}  // namespace teson::train

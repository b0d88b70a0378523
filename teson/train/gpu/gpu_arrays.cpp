#include "teson/train/gpu/gpu_arrays.h"

#include <utility>

#include "teson/plan/device_buffers.h"
#include "teson/train/gpu/choose_transport.h"
#include "teson/train/gpu/event_clock.h"
#include "teson/train/gpu/pooled_stream.h"

namespace teson::train {
namespace {

// Pieces that are further apart are copied one by one.
constexpr std::int64_t stride_max = 8 * flat_block;

Array as_array(std::shared_ptr<float> memory) {
  return {memory.get(), [memory](float*) mutable { memory.reset(); }};
}

std::size_t bytes_in(std::int64_t elements) {
  return static_cast<std::size_t>(elements) * sizeof(float);
}

}  // namespace

GpuArrays::GpuArrays(const cuda::Gpu& gpu, std::int64_t elements, std::optional<ArrayKernels> fused)
    : gpu_(gpu),
      fused_(std::move(fused)),
      at_once_(plan::workspace_elements(elements)),
      workspace_(gpu.allocate<float>(2 * static_cast<std::size_t>(at_once_))),
      keys_(gpu.upload(digest_keys())) {}

Array GpuArrays::allocate(std::size_t elements) {
  return as_array(gpu_.allocate<float>(elements));
}

Array GpuArrays::allocate_copy(std::size_t elements) {
  return as_array(gpu_.allocate<float>(elements, /*is_pinned=*/true));
}

void GpuArrays::clear(float* array, std::size_t elements) {
  gpu_.clear(array, elements * sizeof(float));
}

void GpuArrays::copy(std::span<const float> from, float* to) {
  if (from.data() != to) gpu_.copy(to, from.data(), from.size_bytes());
}

void GpuArrays::add(float* left, const float* right, std::size_t elements) {
  gpu_.torch.add(left, right, static_cast<std::int64_t>(elements), gpu_.stream());
}

void GpuArrays::sum_in_order(std::span<const OrderedSum> sums, int terms) {
  if (!fused_) return Arrays::sum_in_order(sums, terms);
  fused_->sum_in_order(sums, terms);
}

Result<std::unique_ptr<Transport>> GpuArrays::connect(comm::Communicator& peers,
                                                      const TransportOptions& options) {
  return choose_transport(gpu_, *this, peers, options);
}

bool GpuArrays::has_fabric() const {
  return prefers_nccl();
}

std::unique_ptr<SideStream> GpuArrays::open_side_stream() {
  return pooled_stream(gpu_);
}

std::unique_ptr<profile::DeviceClock> GpuArrays::open_clock() {
  return event_clock(gpu_);
}

void GpuArrays::read(const float* array, std::span<float> into) {
  gpu_.copy_and_wait(into.data(), array, into.size_bytes());
}

void GpuArrays::write(std::span<const float> from, float* array) {
  gpu_.copy_and_wait(array, from.data(), from.size_bytes());
}

Arrays::Reader GpuArrays::concurrent_reader() {
  if (!reader_stream_) reader_stream_ = gpu_.torch.new_stream(/*has_high_priority=*/false);
  const cuda::Event queued(gpu_.runtime, gpu_.stream());
  return [this, queued](const float* array, std::span<float> into) {
    const cuda::OnStream on_own_stream(*reader_stream_);
    queued.block(*reader_stream_);
    read(array, into);
  };
}

std::vector<GpuArrays::Run> GpuArrays::runs_of(Pieces pieces) {
  const auto is_whole = [&](std::size_t i) { return std::ssize(pieces[i]) == flat_block; };
  const auto distance = [&](std::size_t i) { return pieces[i].data() - pieces[i - 1].data(); };
  std::vector<Run> runs;
  for (std::size_t first = 0, last = 1; first < pieces.size(); first = last++) {
    while (last < pieces.size() && is_whole(first) && is_whole(last) &&
           distance(last) == distance(first + 1) && distance(last) >= flat_block &&
           distance(last) <= stride_max)
      ++last;
    const auto count = static_cast<std::int64_t>(last - first), width = std::ssize(pieces[first]);
    runs.push_back({.first = static_cast<std::int64_t>(first),
                    .count = count,
                    .width = width,
                    .stride = count > 1 ? distance(first + 1) : width});
  }
  return runs;
}

// Unfused, each piece goes to a row of the workspace, padded with zeros.
void GpuArrays::digest(Pieces pieces, std::span<std::uint64_t> digests) {
  if (pieces.empty()) return;
  if (fused_) return fused_->digest(pieces, keys_.get(), digests);
  const cuda::Stream stream = gpu_.stream();
  const auto found = gpu_.allocate<std::uint64_t>(pieces.size());
  for (const Pieces some : chunks_of(pieces, static_cast<std::size_t>(rows_at_once()))) {
    for (const auto& [first, count, width, stride] : runs_of(some)) {
      float* const rows = workspace_.get() + first * flat_block;
      if (width < flat_block) clear(rows, flat_block);
      if (width == 0) continue;
      gpu_.runtime.call(gpu_.runtime.memcpy_2d_async, rows, bytes_in(flat_block),
                        some[static_cast<std::size_t>(first)].data(), bytes_in(stride),
                        bytes_in(width), static_cast<std::size_t>(count),
                        cuda::Runtime::any_direction, stream);
    }
    gpu_.torch.digest_rows(workspace_.get(), workspace_.get() + at_once_, keys_.get(),
                           std::ssize(some), flat_block / 2,
                           found.get() + (some.data() - pieces.data()), stream);
  }
  gpu_.copy_and_wait(digests.data(), found.get(), digests.size_bytes());
}

}  // namespace teson::train

#include "teson/engine/device/torch_calls.h"

#include <map>

#include <ATen/ops/empty.h>
#include <c10/core/StreamGuard.h>

#include "teson/cuda/claims.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/devices.h"
#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

// Functions of a C table have no state of their own. A process has one GPU, and one thread at a
// time calls its train::Arrays.
c10::Device own_gpu(c10::kCPU);  // NOLINT(bugprone-throwing-static-initialization): not for a CPU
std::map<cuda::Stream, c10::Stream> side_streams;

// Any stream but those of new_stream is libtorch's current one already.
template <typename Work>
auto on_stream(cuda::Stream stream, const Work& work) {
  return in_few_words([&] {
    c10::OptionalStreamGuard guard;
    if (side_streams.contains(stream)) guard.reset_stream(side_streams.at(stream));
    return work();
  });
}

cuda::Stream current_handle() {
  return current_stream(own_gpu).native_handle();
}

cuda::Stream new_stream(bool has_high_priority) {
  const c10::Stream stream = c10::impl::VirtualGuardImpl(own_gpu.type())
                                 .getStreamFromGlobalPool(own_gpu, has_high_priority);
  return side_streams.emplace(stream.native_handle(), stream).first->first;
}

void* allocate_tensor(std::size_t bytes, bool is_pinned, cuda::Stream stream, void** owner) {
  const auto place = is_pinned ? at::TensorOptions().pinned_memory(true) : at::device(own_gpu);
  const at::Tensor memory = on_stream(stream, [&] {
    return at::empty({static_cast<std::int64_t>(bytes)}, place.dtype(at::kByte));
  });
  *owner = new at::Tensor(memory);
  return memory.mutable_data_ptr();
}

void free_tensor(void* owner) {
  delete static_cast<at::Tensor*>(owner);
}

void add_arrays(float* left, const float* right, std::int64_t elements, cuda::Stream stream) {
  on_stream(stream, [&] {
    tensor_at(own_gpu, left, {elements}).add_(tensor_at(own_gpu, right, {elements}));
  });
}

void digest_rows(void* words, void* scratch, const void* keys, std::int64_t rows,
                 std::int64_t width, void* digests, cuda::Stream stream) {
  on_stream(stream, [&] {
    const at::Tensor key = tensor_at(own_gpu, keys, {2, width}, at::kLong);
    const at::Tensor whole = tensor_at(own_gpu, words, {rows, width}, at::kLong);
    const at::Tensor upper = tensor_at(own_gpu, scratch, {rows, width}, at::kLong);
    upper.copy_(whole).bitwise_right_shift_(32).mul_(key[1]);
    tensor_at(own_gpu, digests, {rows}, at::kLong).copy_(whole.mul_(key[0]).add_(upper).sum(-1));
  });
}

}  // namespace

cuda::Gpu gpu_of(c10::Device device) {
  own_gpu = device;
  return {cuda::claim_gpu().value(),
          {current_handle, new_stream, allocate_tensor, free_tensor, add_arrays, digest_rows}};
}

}  // namespace teson::engine

// The GPU kernels that Python calls, from teson/common/kernels.
// A function that returns text returns null, or an error that is valid until this thread's next
// call.
#include <cstdint>
#include <string>

#include "python/engines/hooks_pass.h"
#include "teson/cuda/cross_entropy.h"
#include "teson/cuda/cudnn_attention.h"

namespace teson::python {
namespace {

template <typename Work>
const char* device_error_of(const Work& work) {
  thread_local std::string message;
  try {
    work();
    return nullptr;
  } catch (const cuda::DeviceError& error) {
    message = error.what();
    return message.c_str();
  }
}

// A process has one GPU, which the first call names.
const cuda::CrossEntropy& cross_entropy_of(int device) {
  static const auto loaded = [device]() -> Result<cuda::CrossEntropy> {
    TESON_TRY(cuda::Runtime gpu, cuda::Runtime::load());
    gpu.device = device;
    return cuda::CrossEntropy::load(gpu);
  }();
  if (!loaded) throw cuda::DeviceError(loaded.error().message);
  return *loaded;
}

}  // namespace

TESON_EXPORT bool teson_attention_takes(int device, const cuda::AttentionShape* shape) {
  return cuda::CudnnAttention::takes(*shape) && cuda::CudnnAttention::of_gpu(device) != nullptr;
}

/// Without a `workspace`, it only sets `workspace_bytes`.
TESON_EXPORT const char* teson_attention_backward(int device, const cuda::AttentionBackward* call,
                                                  void* workspace, std::int64_t* workspace_bytes,
                                                  cuda::Stream stream) {
  return device_error_of([&] {
    cuda::CudnnAttention& attention = *cuda::CudnnAttention::of_gpu(device);
    *workspace_bytes = attention.workspace_bytes(call->layout);
    if (workspace != nullptr) attention.backward(*call, workspace, stream);
  });
}

TESON_EXPORT const char* teson_cross_entropy_load(int device) {
  return device_error_of([&] { cross_entropy_of(device); });
}

TESON_EXPORT const char* teson_cross_entropy_losses(int device, const cuda::Logits* logits,
                                                    float* losses, cuda::Stream stream) {
  return device_error_of([&] { cross_entropy_of(device).losses(*logits, losses, stream); });
}

TESON_EXPORT const char* teson_cross_entropy_gradients(int device, const cuda::Logits* logits,
                                                       const float* scales,
                                                       std::uint16_t* gradients,
                                                       cuda::Stream stream) {
  return device_error_of(
      [&] { cross_entropy_of(device).gradients(*logits, scales, gradients, stream); });
}

}  // namespace teson::python

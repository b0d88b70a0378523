// cuda::CudnnAttention, for python/teson/common/kernels/attention.py.
#include <cstdint>
#include <string>

#include "python/engines/hooks_pass.h"
#include "teson/cuda/cudnn_attention.h"

namespace teson::python {

TESON_EXPORT bool teson_attention_takes(int device, const cuda::AttentionShape* shape) {
  return cuda::CudnnAttention::takes(*shape) && cuda::CudnnAttention::of_gpu(device) != nullptr;
}

/// Without a `workspace`, it only sets `workspace_bytes`. Returns null, or an error that is valid
/// until this thread's next call.
TESON_EXPORT const char* teson_attention_backward(int device, const cuda::AttentionBackward* call,
                                                  void* workspace, std::int64_t* workspace_bytes,
                                                  cuda::Stream stream) {
  thread_local std::string message;
  try {
    cuda::CudnnAttention& attention = *cuda::CudnnAttention::of_gpu(device);
    *workspace_bytes = attention.workspace_bytes(call->layout);
    if (workspace != nullptr) attention.backward(*call, workspace, stream);
    return nullptr;
  } catch (const cuda::DeviceError& error) {
    message = error.what();
    return message.c_str();
  }
}

}  // namespace teson::python

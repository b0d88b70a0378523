// cuDNN's graph API, as far as teson/cuda/cudnn_graph.cpp calls it. The CPU computes a graph's
// operations one by one. The constants come from cuDNN's own header.
#include <cstring>
#include <map>
#include <vector>

#include <ATen/ATen.h>
#include <cudnn_graph.h>

#include "mock.h"
#include "tests/test_device/allocator.h"

namespace {

using at::Tensor;
using namespace teson::test_device;

struct Descriptor {
  cudnnBackendDescriptorType_t kind;
  std::map<cudnnBackendAttributeName_t, std::vector<std::int64_t>> attributes;

  std::int64_t number(cudnnBackendAttributeName_t name) const { return attributes.at(name).at(0); }
  const Descriptor& part(cudnnBackendAttributeName_t name) const {
    return *reinterpret_cast<Descriptor*>(number(name));
  }
  const Descriptor& graph() const { return part(CUDNN_ATTR_ENGINEHEUR_OPERATION_GRAPH); }
};

std::uintptr_t current_stream = 0;

std::size_t bytes_of(cudnnBackendAttributeType_t type) {
  if (type == CUDNN_TYPE_BOOLEAN) return 1;
  const bool is_wide = type == CUDNN_TYPE_INT64 || type == CUDNN_TYPE_HANDLE ||
                       type == CUDNN_TYPE_VOID_PTR || type == CUDNN_TYPE_BACKEND_DESCRIPTOR;
  return is_wide ? 8 : 4;
}

at::ScalarType type_of(const Descriptor& tensor) {
  static const std::map<std::int64_t, at::ScalarType> types = {{CUDNN_DATA_FLOAT, at::kFloat},
                                                               {CUDNN_DATA_HALF, at::kHalf},
                                                               {CUDNN_DATA_BFLOAT16, at::kBFloat16},
                                                               {CUDNN_DATA_INT32, at::kInt},
                                                               {CUDNN_DATA_BOOLEAN, at::kBool}};
  return types.at(tensor.number(CUDNN_ATTR_TENSOR_DATA_TYPE));
}

class Execution {
 public:
  explicit Execution(const Descriptor& pack) {
    const auto& ids = pack.attributes.at(CUDNN_ATTR_VARIANT_PACK_UNIQUE_IDS);
    const auto& pointers = pack.attributes.at(CUDNN_ATTR_VARIANT_PACK_DATA_POINTERS);
    for (std::size_t i = 0; i < ids.size(); ++i)
      addresses_[ids[i]] = reinterpret_cast<void*>(pointers[i]);
  }

  void run(const Descriptor& op) {
    if (op.kind == CUDNN_BACKEND_OPERATION_MATMUL_DESCRIPTOR) {
      const Tensor left = read(op.part(CUDNN_ATTR_OPERATION_MATMUL_ADESC));
      const Tensor right = read(op.part(CUDNN_ATTR_OPERATION_MATMUL_BDESC));
      write(op.part(CUDNN_ATTR_OPERATION_MATMUL_CDESC),
            left.matmul(right.repeat_interleave(left.size(1) / right.size(1), 1)));
    } else if (op.kind == CUDNN_BACKEND_OPERATION_RESHAPE_DESCRIPTOR) {
      write(op.part(CUDNN_ATTR_OPERATION_RESHAPE_YDESC),
            read(op.part(CUDNN_ATTR_OPERATION_RESHAPE_XDESC)).mT());
    } else if (op.kind == CUDNN_BACKEND_OPERATION_REDUCTION_DESCRIPTOR) {
      const Descriptor& result = op.part(CUDNN_ATTR_OPERATION_REDUCTION_YDESC);
      const auto& sizes = result.attributes.at(CUDNN_ATTR_TENSOR_DIMENSIONS);
      const Tensor input = read(op.part(CUDNN_ATTR_OPERATION_REDUCTION_XDESC));
      write(result, input.unflatten(1, {sizes[1], -1}).sum(2).sum_to_size(sizes));
    } else {
      write(op.part(CUDNN_ATTR_OPERATION_POINTWISE_YDESC), pointwise(op));
    }
  }

 private:
  Tensor pointwise(const Descriptor& op) {
    const Descriptor& function = op.part(CUDNN_ATTR_OPERATION_POINTWISE_PW_DESCRIPTOR);
    const Tensor x = read(op.part(CUDNN_ATTR_OPERATION_POINTWISE_XDESC));
    const auto b = [&] { return read(op.part(CUDNN_ATTR_OPERATION_POINTWISE_BDESC)); };
    switch (function.number(CUDNN_ATTR_POINTWISE_MODE)) {
      case CUDNN_POINTWISE_MUL:
        return x * b();
      case CUDNN_POINTWISE_SUB:
        return x - b();
      case CUDNN_POINTWISE_EXP:
        return x.exp();
      case CUDNN_POINTWISE_CMP_GE:
        return x >= b();
      case CUDNN_POINTWISE_GEN_INDEX:
        return at::ones_like(x).cumsum(function.number(CUDNN_ATTR_POINTWISE_AXIS)) - 1;
      case CUDNN_POINTWISE_BINARY_SELECT:
        return at::where(read(op.part(CUDNN_ATTR_OPERATION_POINTWISE_TDESC)) != 0, x, b());
    }
    TORCH_CHECK(false, "the mock lacks this pointwise mode of cuDNN");
  }

  Tensor& storage_of(const Descriptor& tensor, bool writes) {
    const std::int64_t id = tensor.number(CUDNN_ATTR_TENSOR_UNIQUE_ID);
    const auto& sizes = tensor.attributes.at(CUDNN_ATTR_TENSOR_DIMENSIONS);
    const auto& strides = tensor.attributes.at(CUDNN_ATTR_TENSOR_STRIDES);
    Tensor& found = tensors_[id];
    if (tensor.number(CUDNN_ATTR_TENSOR_IS_VIRTUAL) != 0)
      return found.defined() ? found : found = at::empty(sizes, type_of(tensor));
    void* const address = addresses_.at(id);
    if (tensor.number(CUDNN_ATTR_TENSOR_IS_BY_VALUE) != 0)
      return found = at::from_blob(address, sizes, type_of(tensor));
    TORCH_CHECK(reinterpret_cast<std::uintptr_t>(address) % 16 == 0, "cuDNN: a misaligned tensor");
    found = at::from_blob(backing_memory(address), sizes, strides, type_of(tensor));
    const std::size_t bytes = at::detail::computeStorageNbytes(sizes, strides, found.itemsize());
    queue_access(current_stream / 2 % 256, {address, bytes, writes, "cudnnBackendExecute"});
    return found;
  }
  Tensor read(const Descriptor& tensor) { return storage_of(tensor, false).to(at::kFloat); }
  void write(const Descriptor& tensor, const Tensor& value) {
    storage_of(tensor, true).copy_(value);
  }

  std::map<std::int64_t, void*> addresses_;
  std::map<std::int64_t, Tensor> tensors_;
};

std::vector<const Descriptor*> operations_of(const void* plan) {
  const Descriptor& config =
      static_cast<const Descriptor*>(plan)->part(CUDNN_ATTR_EXECUTION_PLAN_ENGINE_CONFIG);
  std::vector<const Descriptor*> operations;
  for (const std::int64_t each : config.graph().attributes.at(CUDNN_ATTR_OPERATIONGRAPH_OPS))
    operations.push_back(reinterpret_cast<const Descriptor*>(each));
  return operations;
}

// Attention's deterministic backward pass stores the left factor of its last product in 16 bits,
// and the inputs of its sums over heads.
std::int64_t workspace_of(const std::vector<const Descriptor*>& operations) {
  const auto bytes = [](const Descriptor& tensor) {
    return 2 * c10::multiply_integers(tensor.attributes.at(CUDNN_ATTR_TENSOR_DIMENSIONS));
  };
  std::int64_t total = bytes(operations.back()->part(CUDNN_ATTR_OPERATION_MATMUL_ADESC));
  for (const Descriptor* op : operations) {
    if (op->kind != CUDNN_BACKEND_OPERATION_REDUCTION_DESCRIPTOR) continue;
    const Descriptor& input = op->part(CUDNN_ATTR_OPERATION_REDUCTION_XDESC);
    total += type_of(input) == at::kFloat ? 0 : bytes(input);
  }
  return total;
}

}  // namespace

// build.sh gives the driver's library functions with cuDNN's names, which call these.
extern "C" {

int mock_cudnnGetVersion() {
  return CUDNN_VERSION;
}
int mock_cudnnCreate(void** handle) {
  if (mock::rehearsal() != mock::Rehearsal::none) throw mock::NeedsDevice();
  return *handle = &current_stream, 0;
}
int mock_cudnnSetStream(void*, void* stream) {
  return current_stream = reinterpret_cast<std::uintptr_t>(stream), 0;
}
int mock_cudnnBackendCreateDescriptor(cudnnBackendDescriptorType_t kind, Descriptor** made) {
  if (mock::rehearsal() != mock::Rehearsal::none) throw mock::NeedsDevice();
  return *made = new Descriptor{kind, {}}, 0;
}
int mock_cudnnBackendDestroyDescriptor(Descriptor* descriptor) {
  return delete descriptor, 0;
}
int mock_cudnnBackendFinalize(Descriptor*) {
  return 0;
}
int mock_cudnnBackendSetAttribute(Descriptor* descriptor, cudnnBackendAttributeName_t name,
                                  cudnnBackendAttributeType_t type, std::int64_t count,
                                  const char* values) {
  auto& stored = descriptor->attributes[name] = std::vector<std::int64_t>(count);
  for (std::int64_t i = 0; i < count; ++i)
    std::memcpy(&stored[i], values + i * bytes_of(type), bytes_of(type));
  return 0;
}
int mock_cudnnBackendGetAttribute(Descriptor* descriptor, cudnnBackendAttributeName_t name,
                                  cudnnBackendAttributeType_t, std::int64_t, std::int64_t* count,
                                  void* values) {
  *count = 1;
  if (name == CUDNN_ATTR_ENGINEHEUR_RESULTS) {
    (*static_cast<Descriptor**>(values))->attributes = descriptor->attributes;
    return 0;
  }
  if (name != CUDNN_ATTR_EXECUTION_PLAN_WORKSPACE_SIZE) return CUDNN_STATUS_NOT_SUPPORTED;
  return *static_cast<std::int64_t*>(values) = workspace_of(operations_of(descriptor)), 0;
}
int mock_cudnnBackendExecute(void*, void* plan, Descriptor* pack) {
  ++mock_cuda_counts.launches;
  if (mock::has_hollow_memory()) return 0;
  const c10::impl::ExcludeDispatchKeyGuard plain(
      c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset);
  Execution execution(*pack);
  for (const Descriptor* op : operations_of(plan))
    execution.run(*op);
  return 0;
}
}

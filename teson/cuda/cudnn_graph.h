#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "teson/cuda/cudnn_api.h"
#include "teson/cuda/runtime.h"

namespace teson::cuda {

/// A graph of cuDNN's operations on tensors of four axes. cuDNN recognizes the graph as a whole,
/// and runs it as a few fused kernels. Every method throws a DeviceError if cuDNN refuses.
class CudnnGraph {
 public:
  using Axes = std::array<std::int64_t, 4>;
  using Data = CudnnApi::Data;

  struct Layout {
    Axes sizes{};
    Axes strides{};  ///< in elements
    Data type = Data::fp32;

    static Layout dense(const Axes& sizes, Data type = Data::fp32);
    /// With the last two axes exchanged.
    Layout transposed() const;
  };
  struct Tensor {
    void* descriptor = nullptr;
    Layout layout;
  };

  /// `api` and the handle outlive the graph.
  CudnnGraph(const CudnnApi& api, void* handle) : api_(api), handle_(handle) {}

  /// The arguments of `run`, in the order of these calls: device memory that is aligned to 16
  /// bytes, or a float on the host.
  Tensor argument(const Layout& layout);
  Tensor host_float();
  /// A tensor that exists only within the kernels.
  Tensor temporary(const Layout& layout);

  /// Each of these adds an operation, and returns its result.
  Tensor matmul(const Tensor& left, const Tensor& right, const Tensor& result);
  Tensor sum(const Tensor& input, const Tensor& result);  ///< over the axes that shrink
  Tensor transpose(const Tensor& input, Data type);
  Tensor index(const Tensor& like, std::int64_t axis);
  Tensor pointwise(CudnnApi::Pointwise mode, const std::vector<Tensor>& inputs,
                   const Tensor& result);
  /// The result is a dense temporary in fp32, of the first input's size.
  Tensor pointwise(CudnnApi::Pointwise mode, const std::vector<Tensor>& inputs);

  /// Takes the first plan of cuDNN's heuristics that builds. No kernel is timed.
  void compile();
  std::int64_t workspace_bytes() const { return workspace_bytes_; }
  void run(Stream stream, std::span<const void* const> arguments, void* workspace) const;

 private:
  using Descriptor = std::shared_ptr<void>;
  struct Attribute {
    CudnnApi::Name name;
    CudnnApi::Type type;
    const void* values;
    std::int64_t count = 1;
  };

  Descriptor create(CudnnApi::Kind kind, const std::vector<Attribute>& attributes) const;
  /// Finalizes a descriptor, which lives as long as the graph.
  void* add(CudnnApi::Kind kind, const std::vector<Attribute>& attributes);
  Tensor add_tensor(const Layout& layout, bool is_virtual, bool is_by_value);
  Tensor add_pointwise(void* function, const std::vector<Tensor>& inputs, const Tensor& result);

  const CudnnApi& api_;
  void* handle_;
  std::vector<Descriptor> descriptors_;
  std::vector<void*> operations_;
  std::vector<std::int64_t> argument_ids_;
  Descriptor plan_;
  std::int64_t workspace_bytes_ = 0;
};

}  // namespace teson::cuda

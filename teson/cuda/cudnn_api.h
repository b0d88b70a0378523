#pragma once

#include <cstddef>
#include <cstdint>

#include "teson/base/error.h"

namespace teson::cuda {

/// The part of cuDNN's graph API that we call. `make check-cuda` compares the constants with
/// cudnn_graph.h.
struct CudnnApi {
  /// cudnnBackendDescriptorType_t
  enum class Kind {
    pointwise = 0,
    engine_config = 3,
    heuristics = 4,
    execution_plan = 5,
    pointwise_operation = 13,
    operation_graph = 15,
    variant_pack = 16,
    tensor = 17,
    matmul = 18,
    matmul_operation = 19,
    reduction = 21,
    reduction_operation = 22,
    reshape_operation = 31,
  };
  /// cudnnBackendAttributeName_t
  enum class Name {
    pointwise_mode = 0,
    pointwise_precision = 1,
    pointwise_axis = 9,
    heuristics_mode = 200,
    heuristics_graph = 201,
    heuristics_results = 202,
    plan_handle = 400,
    plan_engine_config = 401,
    plan_workspace_size = 402,
    pointwise_descriptor = 750,
    pointwise_x = 751,
    pointwise_b = 752,
    pointwise_y = 753,
    pointwise_t = 758,
    graph_handle = 800,
    graph_operations = 801,
    tensor_alignment = 900,
    tensor_type = 901,
    tensor_sizes = 902,
    tensor_strides = 903,
    tensor_id = 906,
    tensor_is_virtual = 907,
    tensor_is_by_value = 908,
    pack_ids = 1000,
    pack_pointers = 1001,
    pack_workspace = 1003,
    matmul_precision = 1500,
    matmul_a = 1520,
    matmul_b = 1521,
    matmul_c = 1522,
    matmul_descriptor = 1523,
    reduction_operator = 1600,
    reduction_precision = 1601,
    reduction_x = 1610,
    reduction_y = 1611,
    reduction_descriptor = 1612,
    reshape_x = 2200,
    reshape_y = 2201,
  };
  /// cudnnBackendAttributeType_t
  enum class Type {
    handle = 0,
    data_type = 1,
    boolean = 2,
    int64 = 3,
    pointer = 6,
    heuristics_mode = 8,
    pointwise_mode = 14,
    descriptor = 15,
    reduction_operator = 18,
  };
  /// cudnnDataType_t
  enum class Data { fp32 = 0, fp16 = 2, int32 = 4, bf16 = 9, boolean = 11 };
  /// cudnnPointwiseMode_t
  enum class Pointwise {
    multiply = 1,
    subtract = 9,
    exp = 13,
    greater_or_equal = 303,
    index = 501,
    select = 601,
  };
  static constexpr int reduce_add = 0;    // cudnnReduceTensorOp_t
  static constexpr int heuristics_a = 3;  // cudnnBackendHeurMode_t

  std::size_t (*get_version)() = nullptr;  ///< 91900 is 9.19.0
  const char* (*get_error_string)(int status) = nullptr;
  void (*get_last_error)(char* message, std::size_t bytes) = nullptr;
  int (*create_handle)(void** handle) = nullptr;
  int (*set_stream)(void* handle, void* stream) = nullptr;
  int (*create)(Kind kind, void** descriptor) = nullptr;
  int (*destroy)(void* descriptor) = nullptr;
  int (*set)(void* descriptor, Name name, Type type, std::int64_t count,
             const void* values) = nullptr;
  int (*get)(void* descriptor, Name name, Type type, std::int64_t count_max, std::int64_t* count,
             void* values) = nullptr;
  int (*finalize)(void* descriptor) = nullptr;
  int (*execute)(void* handle, void* plan, void* variant_pack) = nullptr;

  /// Finds the library that torch has loaded. Fails if there is none.
  static Result<CudnnApi> load();
  /// Throws a DeviceError for any status but success.
  void check(int status) const;
};

}  // namespace teson::cuda

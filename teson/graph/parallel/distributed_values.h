#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/graph/graph.h"
#include "teson/graph/parallel/partition.h"
#include "teson/graph/parallel/placement.h"

namespace teson::graph {

class Recorder;

/// The values of a graph as tensors of the capture that makes one rank's graph. A value has a home
/// placement, and is converted to each other one at most once.
class DistributedValues {
 public:
  /// The arguments outlive this.
  DistributedValues(const Graph& graph, const Submesh& submesh,
                    const std::map<std::string, ParameterSplit>& parameters, Recorder& recorder);

  void set(ValueId value, at::Tensor tensor, Placement home);
  Placement home(ValueId value) { return forms_of(value).home; }
  at::Tensor at_home(ValueId value) { return as(value, home(value)); }
  /// A partial value is at home wherever it is first reduced to.
  at::Tensor as(ValueId value, Placement placement);
  void move_home(ValueId value, Placement placement);

 private:
  struct Forms {
    Placement home;
    std::map<Placement, at::Tensor> tensors;
  };
  Forms& forms_of(ValueId value);
  void add_given(ValueId value);
  at::Tensor convert(ValueId value, Placement placement);

  const Graph& graph_;
  Submesh submesh_;
  const std::map<std::string, ParameterSplit>& parameters_;
  Recorder& recorder_;
  std::vector<std::int32_t> makers_;
  std::vector<Forms> forms_;
};

/// Calls a node's operator with other operands. `sizes` takes the place of an argument that gives
/// the result's sizes. Returns a tensor for each result.
std::vector<at::Tensor> call_with(const Node& node, const std::vector<at::Tensor>& operands,
                                  const std::vector<std::int64_t>* sizes = nullptr);

}  // namespace teson::graph

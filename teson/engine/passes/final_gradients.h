#pragma once

#include <cstddef>
#include <vector>

#include "teson/graph/graph.h"
#include "teson/train/flat_layout.h"
#include "teson/train/gradient_listener.h"

namespace teson::engine {

/// Knows after which node of a graph each parameter's gradient is final: the last that adds to it.
/// The graph and the layout outlive this.
class FinalGradients {
 public:
  FinalGradients(const graph::Graph& graph, const train::FlatLayout& layout);

  /// Starts a run of the graph. `listener` may be null.
  void begin(train::GradientListener* listener);
  /// For the executor's observer.
  void after(const graph::Node& node);

 private:
  struct Final {
    std::ptrdiff_t node = -1;  ///< -1: the parameter gets no gradient
    std::size_t entry = 0;
  };
  const graph::Graph& graph_;
  const train::FlatLayout& layout_;
  std::vector<Final> finals_;  ///< by node
  // Of the current run.
  train::GradientListener* listener_ = nullptr;
  std::size_t next_ = 0;
};

}  // namespace teson::engine

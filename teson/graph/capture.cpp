#include "teson/graph/capture.h"

#include <exception>
#include <vector>

#include <ATen/core/grad_mode.h>
#include <fmt/format.h>
#include <torch/csrc/autograd/variable.h>

#include "teson/graph/first_line.h"
#include "teson/graph/internal/modules.h"
#include "teson/graph/internal/recorder.h"

namespace teson::graph {
namespace {

// What adds a parameter's gradients remembers its device, and must not be met again once the
// parameter has changed (Tensor::set_data forgets it for the same reason).
void forget_accumulator(const at::Tensor& parameter) {
  if (auto* meta = torch::autograd::impl::get_autograd_meta(parameter)) {
    const std::lock_guard lock(meta->mutex_);
    meta->grad_accumulator_.reset();
  }
}

// While this lives, the module's parameters are tensors of the capture.
class StandIns {
 public:
  StandIns(Recorder& recorder, std::span<const Parameter> parameters, bool gradients) {
    for (const Parameter& parameter : parameters) {
      c10::TensorImpl* const impl = parameter.tensor.unsafeGetTensorImpl();
      before_.push_back({parameter.tensor,
                         impl->shallow_copy_and_detach(c10::VariableVersion(0), true),
                         parameter.tensor.grad()});
      const auto bytes = static_cast<std::int64_t>(parameter.tensor.element_size());
      const at::Tensor stand_in = recorder.stand_in({.place = Place::parameter,
                                                     .position = parameter.position * bytes,
                                                     .name = parameter.name},
                                                    parameter.tensor);
      at::Tensor gradient;
      if (gradients && !parameter.frozen)
        gradient = recorder.gradient(
            parameter.name, parameter.position * std::int64_t{sizeof(float)}, parameter.tensor);
      parameter.tensor.mutable_grad().reset();
      impl->shallow_copy_from(stand_in.getIntrusivePtr());
      forget_accumulator(parameter.tensor);
      // So autograd adds to it in place.
      parameter.tensor.mutable_grad() = gradient;
    }
  }
  ~StandIns() {
    for (auto& [tensor, impl, gradient] : before_) {
      tensor.mutable_grad().reset();
      tensor.unsafeGetTensorImpl()->shallow_copy_from(impl);
      forget_accumulator(tensor);
      tensor.mutable_grad() = gradient;
    }
  }
  StandIns(const StandIns&) = delete;
  StandIns& operator=(const StandIns&) = delete;

 private:
  struct Before {
    at::Tensor tensor;
    c10::intrusive_ptr<c10::TensorImpl> impl;
    at::Tensor gradient;
  };
  std::vector<Before> before_;
};

}  // namespace

Result<Graph> capture(std::span<const Parameter> parameters, const at::Tensor& input,
                      const std::function<at::Tensor(const at::Tensor& input)>& loss,
                      bool backward) {
  Graph graph;
  Recorder recorder(graph);
  try {
    const at::AutoGradMode differentiate(backward);
    const at::Tensor seen = recorder.stand_in({.place = Place::input, .name = "input"}, input);
    const StandIns stand_ins(recorder, parameters, backward);
    const DispatchHook hook(recorder);
    at::Tensor result = loss(seen);
    graph.outputs.push_back({"loss", recorder.value_of(result)});
    if (result.numel() != 1)
      return fail(ErrorKind::invalid,
                  fmt::format("the loss has {} elements, expected one number", result.numel()));
    recorder.phase = Phase::backward;
    if (backward) result.backward();
  } catch (const std::exception& error) {
    const std::string last = last_parameter(graph);
    return fail(ErrorKind::invalid,
                fmt::format("the model cannot be captured as a graph: {} ({})", first_line(error),
                            last.empty() ? "before any parameter is read"
                                         : "the last parameter read is " + last));
  }
  name_modules(graph, recorder.origins());
  return graph;
}

}  // namespace teson::graph

#include "teson/engine/eager_profile.h"

#include <atomic>
#include <cstddef>
#include <iterator>
#include <map>
#include <mutex>
#include <optional>
#include <string_view>
#include <utility>

#include <ATen/SequenceNumber.h>
#include <ATen/core/Tensor.h>
#include <ATen/record_function.h>

#include "teson/engine/flat_parameters.h"
#include "teson/graph/module_names.h"
#include "teson/graph/shapes_text.h"
#include "teson/profile/recorder.h"

namespace teson::engine {
namespace {

// Operators that another one calls are part of that one.
thread_local bool is_in_operator = false;

struct OpenCall final : at::ObserverContext {
  profile::Scope scope;
  bool is_operator = false;
};

void end_call(const at::RecordFunction&, at::ObserverContext* context) {
  auto* const call = static_cast<OpenCall*>(context);
  if (call == nullptr) return;
  call->scope.end();
  if (call->is_operator) is_in_operator = false;
}

// Other tensors may throw when asked for their geometry, as fake and nested ones do.
const at::Tensor* plain_tensor(const c10::IValue& value) {
  if (!value.isTensor()) return nullptr;
  const at::Tensor& tensor = value.toTensor();
  const bool is_plain = tensor.defined() && !tensor.unsafeGetTensorImpl()->is_python_dispatch() &&
                        !tensor.unsafeGetTensorImpl()->has_symbolic_sizes_strides() &&
                        !tensor.is_nested() && tensor.layout() == at::kStrided;
  return is_plain ? &tensor : nullptr;
}

std::string input_shapes(const at::RecordFunction& function) {
  std::vector<graph::Value> values;
  for (const c10::IValue& input : function.inputs()) {
    if (const at::Tensor* const tensor = plain_tensor(input))
      values.push_back({.sizes = tensor->sizes().vec(), .dtype = tensor->scalar_type()});
  }
  return graph::shapes_text(values);
}

}  // namespace

class EagerProfile::Observer {
 public:
  Observer(profile::Recorder& recorder, const std::vector<Parameter>& parameters)
      : recorder_(recorder) {
    for (const Parameter& parameter : parameters)
      modules_[parameter.storage][parameter.first_byte] = graph::module_of(parameter.name);
    active = this;
    const auto begin = [](const at::RecordFunction& function) {
      Observer* const observer = active;
      return observer == nullptr || is_in_operator ? nullptr : observer->begin_call(function);
    };
    using enum at::RecordScope;
    handle_ = at::addThreadLocalCallback(at::RecordFunctionCallback(begin, end_call)
                                             .needsInputs(true)
                                             .scopes({FUNCTION, BACKWARD_FUNCTION, USER_SCOPE}));
  }

  ~Observer() {
    at::removeCallback(handle_);
    active = nullptr;
    name_modules();
  }

 private:
  struct Call {
    std::size_t span = 0;
    std::optional<std::string> module;  // of a parameter that it reads
    std::optional<std::size_t> origin;  // of an autograd node: the call that it differentiates
  };

  static inline std::atomic<Observer*> active = nullptr;

  std::unique_ptr<at::ObserverContext> begin_call(const at::RecordFunction& function) {
    const std::string_view name = function.name();
    const bool is_operator = function.operator_name().has_value();
    if (!is_operator && (name.starts_with("teson::") || name.starts_with("autograd::engine::")))
      return nullptr;
    const bool is_node = function.scope() == at::RecordScope::BACKWARD_FUNCTION;
    const std::string shapes = is_operator ? input_shapes(function) : "";
    Call call{.module = is_operator ? module_read_by(function) : std::nullopt};

    const std::lock_guard lock(mutex_);
    if (is_node && !forward_calls_) forward_calls_ = calls_.size();
    if (is_node) call.origin = origin_of(function.seqNr());
    auto open = std::make_unique<OpenCall>();
    is_in_operator = open->is_operator = is_operator;
    const auto kind = forward_calls_ ? profile::Kind::backward : profile::Kind::forward;
    open->scope = profile::Scope({.kind = kind, .name = name, .shapes = shapes}, &recorder_);
    if (!open->scope.is_recorded()) return open;
    if (!forward_calls_) by_sequence_[at::sequence_number::peek()] = calls_.size();
    call.span = open->scope.index();
    calls_.push_back(std::move(call));
    return open;
  }

  std::optional<std::string> module_read_by(const at::RecordFunction& function) const {
    for (const c10::IValue& input : function.inputs()) {
      const at::Tensor* const tensor = plain_tensor(input);
      if (tensor == nullptr) continue;
      const auto found =
          modules_.find(tensor->unsafeGetTensorImpl()->unsafe_storage().unsafeGetStorageImpl());
      if (found == modules_.end()) continue;
      const auto after =
          found->second.upper_bound(tensor->storage_offset() * tensor->element_size());
      if (after != found->second.begin()) return std::prev(after)->second;
    }
    return std::nullopt;
  }

  // An operator makes the autograd nodes from its own sequence number up to the next operator's.
  std::optional<std::size_t> origin_of(std::int64_t sequence_number) const {
    if (sequence_number < 0) return std::nullopt;  // AccumulateGrad
    const auto after = by_sequence_.upper_bound(static_cast<std::uint64_t>(sequence_number));
    if (after == by_sequence_.begin()) return std::nullopt;
    return std::prev(after)->second;
  }

  void name_modules() {
    const std::size_t forward_calls = forward_calls_.value_or(calls_.size());
    std::string module;
    std::size_t unnamed = 0;
    for (std::size_t i = 0; i < forward_calls; ++i) {
      if (!calls_[i].module) continue;
      for (; unnamed < i; ++unnamed)
        calls_[unnamed].module = graph::common_module(module, *calls_[i].module);
      module = *calls_[i].module;
      unnamed = i + 1;
    }
    module.clear();
    for (std::size_t i = forward_calls; i < calls_.size(); ++i) {
      if (const auto origin = calls_[i].origin) module = calls_[*origin].module.value_or("");
      if (!calls_[i].module) calls_[i].module = module;
    }
    for (const Call& call : calls_)
      recorder_.set_module(call.span, call.module.value_or(""));
  }

  profile::Recorder& recorder_;
  std::map<const void*, std::map<std::int64_t, std::string>> modules_;  // by storage and byte
  at::CallbackHandle handle_ = 0;
  std::mutex mutex_;
  std::vector<Call> calls_;
  std::optional<std::size_t> forward_calls_;  // set once the backward pass has begun
  std::map<std::uint64_t, std::size_t> by_sequence_;
};

EagerProfile::EagerProfile(profile::Recorder& recorder, const std::vector<Parameter>& parameters)
    : observer_(std::make_unique<Observer>(recorder, parameters)) {}

EagerProfile::~EagerProfile() = default;

std::unique_ptr<EagerProfile> EagerProfile::of(const FlatParameters& parameters) {
  profile::Recorder* const recorder = profile::current();
  if (recorder == nullptr) return nullptr;
  std::vector<Parameter> places;
  for (const graph::Parameter& parameter : parameters.captured()) {
    const at::Tensor& tensor = parameter.tensor;
    places.push_back({tensor.storage().unsafeGetStorageImpl(),
                      tensor.storage_offset() * tensor.element_size(), parameter.name});
  }
  return std::make_unique<EagerProfile>(*recorder, places);
}

}  // namespace teson::engine

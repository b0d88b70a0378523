#include "teson/graph/internal/recorder.h"

#include <stdexcept>
#include <string_view>
#include <utility>

#include <ATen/SequenceNumber.h>
#include <ATen/core/List.h>
#include <fmt/format.h>
#include <torch/csrc/autograd/function.h>

#include "teson/graph/capture.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/functional.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/shapes.h"
#include "teson/graph/internal/stack.h"

namespace teson::graph {
namespace {

using torch::jit::Stack;

[[noreturn]] void refuse(const c10::OperatorHandle& op, std::string_view why) {
  throw std::runtime_error(fmt::format("{} {}", op.operator_name().name, why));
}

[[noreturn]] void refuse_change(const c10::OperatorHandle& op, const at::Tensor& constant) {
  throw ChangesConstant(
      fmt::format(
          "{} changes a tensor that was made before the pass: it would be changed only once",
          op.operator_name().name),
      constant);
}

void refuse_what_depends_on_data(const c10::OperatorHandle& op, const Stack& arguments) {
  if (op.hasTag(at::Tag::data_dependent_output))
    refuse(op, "reads a number out of a tensor, as item() and branches on values do");
  if (!op.hasTag(at::Tag::dynamic_output_shape)) return;
  // Only masks make the shape of an indexed tensor depend on data.
  bool depends = op.operator_name().name != "aten::index";
  for_each_tensor(Stack(arguments.begin() + 1, arguments.end()), [&](const at::Tensor& index) {
    depends |= index.scalar_type() == at::kBool || index.scalar_type() == at::kByte;
  });
  if (depends) refuse(op, "returns a tensor whose shape depends on data");
}

// Generators of random numbers keep their order, also where the probability is 0: all but
// attention, whose dropout is hardly ever used.
bool is_random(const c10::OperatorHandle& op, const Stack& arguments) {
  if (!op.hasTag(at::Tag::nondeterministic_seeded)) return false;
  const auto place = op.schema().argumentIndexWithName("dropout_p");
  return !place || arguments[static_cast<std::size_t>(*place)].toScalar().toDouble() != 0.0;
}

const c10::OperatorHandle& aten(const char* name) {
  thread_local std::unordered_map<std::string, c10::OperatorHandle> known;
  const auto found = known.find(name);
  if (found != known.end()) return found->second;
  return known.emplace(name, find_operator(name)).first->second;
}

// Another operator that does the same, for those that do more than they declare.
const c10::OperatorHandle& told_truly(const c10::OperatorHandle& op, const Stack& arguments) {
  const std::string& name = op.operator_name().name;
  // Lazy conjugation and negation live in bits of a tensor, which a value does not have.
  if (name == "aten::_conj") return aten("aten::_conj_physical");
  if (name == "aten::_neg_view") return aten("aten::neg");
  // In training it changes its running averages, if it has any.
  if (name == "aten::native_batch_norm" && arguments[3].isTensor() &&
      arguments[3].toTensor().defined() && arguments[5].toBool())
    return aten("aten::_native_batch_norm_legit");
  return op;
}

// The backward pass of addcmul does, and each product with a rotary table would be a constant.
bool multiplies_by_one(const c10::OperatorHandle& op, const Stack& arguments) {
  if (op.operator_name() != c10::OperatorName("aten::mul", "Scalar")) return false;
  const at::Tensor& tensor = arguments[0].toTensor();
  const c10::Scalar factor = arguments[1].toScalar();
  return tensor.is_floating_point() && tensor.is_contiguous() && !factor.isComplex() &&
         factor.toDouble() == 1;
}

}  // namespace

at::Tensor Recorder::stand_in(Storage storage, const at::Tensor& like) {
  Value geometry = geometry_of(like);
  geometry.offset = 0;
  storage.bytes = static_cast<std::int64_t>(bytes_of(geometry));
  graph_.storages.push_back(std::move(storage));
  return add_base(static_cast<std::int32_t>(graph_.storages.size() - 1), geometry,
                  empty_storage(bytes_of(geometry), c10::kMeta));
}

at::Tensor Recorder::gradient(std::string name, std::int64_t position, const at::Tensor& like) {
  const at::Tensor tensor =
      stand_in({.place = Place::gradient, .position = position, .name = std::move(name)}, like);
  Value& value = graph_.values.back();
  value.dtype = at::kFloat;
  graph_.storages.back().bytes = static_cast<std::int64_t>(bytes_of(value));
  return tensor;
}

at::Tensor Recorder::add_base(std::int32_t storage, const Value& geometry, c10::Storage meta) {
  Base base{.seen = empty_storage(bytes_of(geometry), c10::kCPU),
            .meta = std::move(meta),
            .whole = geometry,
            .now = add_value(geometry, storage),
            .views = {}};
  base.views.push_back(base.now);
  by_storage_[base.seen.unsafeGetStorageImpl()] = bases_.size();
  by_storage_[base.meta.unsafeGetStorageImpl()] = bases_.size();
  bases_.push_back(std::move(base));
  return tensor_over(bases_.back().seen, capture_key, geometry);
}

ValueId Recorder::add_value(Value value, std::int32_t storage) {
  value.storage = storage;
  graph_.values.push_back(std::move(value));
  return static_cast<ValueId>(graph_.values.size() - 1);
}

Recorder::Base* Recorder::find(const at::Tensor& tensor) {
  if (!tensor.has_storage()) return nullptr;
  const auto found = by_storage_.find(tensor.storage().unsafeGetStorageImpl());
  return found == by_storage_.end() ? nullptr : &bases_[found->second];
}

ValueId Recorder::value_of(const at::Tensor& tensor) {
  Base* const base = find(tensor);
  if (base == nullptr) throw std::runtime_error("a tensor of another capture is used");
  if (graph_.storage_of(base->now).place == Place::gradient)
    throw std::runtime_error("the pass reads a gradient that it adds to");
  const Value geometry = geometry_of(tensor);
  for (const ValueId view : base->views)
    if (same_geometry(graph_.at(view), geometry)) return view;
  // Made before the storage was written to, or a view that libtorch made without an operator.
  if (geometry.dtype != base->whole.dtype)
    throw std::runtime_error("a tensor is read as another type after it was written to");
  Node node;
  node.op = aten("aten::as_strided");
  node.arguments = {Argument::of(base->now), Argument::number(geometry.sizes),
                    Argument::number(geometry.strides), Argument::number(geometry.offset)};
  node.results = {add_value(geometry, graph_.at(base->now).storage)};
  base->views.push_back(node.results.front());
  const ValueId made = node.results.front();
  add_node(std::move(node));
  return made;
}

ValueId Recorder::constant(const at::Tensor& tensor) {
  if (tensor.layout() != c10::kStrided || !tensor.device().is_cpu())
    throw std::runtime_error(fmt::format("a {} tensor on {} meets the pass",
                                         c10::toString(tensor.key_set().highestPriorityTypeId()),
                                         tensor.device().str()));
  const auto storage = static_cast<std::int32_t>(graph_.storages.size());
  graph_.storages.push_back({.place = Place::constant,
                             .bytes = static_cast<std::int64_t>(tensor.storage().nbytes()),
                             .constant = tensor});
  const Value geometry = geometry_of(tensor);
  const ValueId value = add_value(geometry, storage);
  by_storage_[tensor.storage().unsafeGetStorageImpl()] = bases_.size();
  bases_.push_back({.seen = tensor.storage(),
                    .meta = empty_storage(tensor.storage().nbytes(), c10::kMeta),
                    .whole = geometry,
                    .now = value,
                    .views = {value}});
  return value;
}

Argument Recorder::encode(const c10::IValue& value) {
  const auto encode_tensor = [this](const at::Tensor& tensor) {
    if (find(tensor) != nullptr) return value_of(tensor);
    if (tensor.requires_grad())
      throw std::runtime_error("a parameter is used that the module has not registered");
    return constant(tensor);
  };
  if (value.isTensor()) {
    const at::Tensor& tensor = value.toTensor();
    // A number of C++ becomes a tensor that says so, which decides the type of the result.
    if (!tensor.defined() ||
        (tensor.dim() == 0 && find(tensor) == nullptr && !tensor.requires_grad()))
      return Argument::number(value);
    return Argument::of(encode_tensor(tensor));
  }
  if (!value.isTensorList() && !is_optional_list(value)) return Argument::number(value);
  Argument list{.values = {}, .list = true, .constant = {}};
  for (const c10::IValue& element : value.toListRef()) {
    const bool defined = element.isTensor() && element.toTensor().defined();
    list.values.push_back(defined ? encode_tensor(element.toTensor()) : no_value);
  }
  return list;
}

void Recorder::add_node(Node node) {
  std::int64_t origin = -1;
  if (const auto current = torch::autograd::get_current_node()) {
    node.source = current->name();
    const auto found = forward_.find(current->sequence_nr());
    if (found != forward_.end()) origin = static_cast<std::int64_t>(found->second);
  }
  node.phase = phase;
  graph_.nodes.push_back(std::move(node));
  origins_.push_back(origin);
}

at::Tensor Recorder::result(const at::Tensor& meta, Node& node, bool& fresh) {
  if (!meta.defined()) {
    node.results.push_back(no_value);
    return meta;
  }
  if (meta.layout() != c10::kStrided) refuse(*node.op, "returns a tensor that is not strided");
  const Value geometry = geometry_of(meta);
  Base* const base = find(meta);
  if (base == nullptr) {
    const auto storage = static_cast<std::int32_t>(graph_.storages.size());
    graph_.storages.push_back({.bytes = static_cast<std::int64_t>(bytes_of(geometry))});
    const at::Tensor made = add_base(storage, geometry, meta.storage());
    node.results.push_back(bases_.back().now);
    fresh = true;
    return made;
  }
  ValueId known = no_value;
  for (const ValueId view : base->views)
    if (same_geometry(graph_.at(view), geometry)) known = view;
  if (known == no_value) {
    base->views.push_back(add_value(geometry, graph_.at(base->now).storage));
    node.results.push_back(base->views.back());
    fresh = true;
  } else {
    node.results.push_back(no_value);
  }
  return tensor_over(base->seen, base->seen.data() == nullptr ? capture_key : c10::DispatchKey::CPU,
                     geometry);
}

Stack Recorder::record(const c10::OperatorHandle& op, Stack arguments) {
  Node node;
  node.op = op;
  node.random = is_random(op, arguments);
  bool tensors = false;
  for (const c10::IValue& argument : arguments) {
    node.arguments.push_back(encode(argument));
    tensors |= !node.arguments.back().is_constant();
  }
  if (const auto device = op.schema().argumentIndexWithName("device"); device && !tensors)
    node.arguments[static_cast<std::size_t>(*device)] = Argument::number(c10::Device(c10::kCPU));
  change_tensors(arguments, [&](const at::Tensor& tensor) {
    const Base* const base = tensor.defined() ? find(tensor) : nullptr;
    return base == nullptr ? tensor
                           : tensor_over(base->meta, c10::DispatchKey::Meta, geometry_of(tensor));
  });
  infer_results(op, arguments);
  bool fresh = false;
  change_tensors(arguments, [&](const at::Tensor& meta) { return result(meta, node, fresh); });
  // Else it gave back what was known: an alias, a detached tensor.
  if (fresh) add_node(std::move(node));
  return arguments;
}

bool Recorder::add_to_gradient(const c10::OperatorHandle& op, const Stack& arguments) {
  const Base* const base = find(arguments[0].toTensor());
  if (base == nullptr || graph_.storage_of(base->now).place != Place::gradient) return false;
  if (op.operator_name().name != "aten::add_") refuse(op, "changes a gradient");
  const ValueId gradient = base->now;
  Node node;
  node.op = op;
  node.arguments = {Argument::of(gradient), encode(arguments[1]), encode(arguments[2])};
  node.adds_to = {gradient};
  add_node(std::move(node));
  return true;
}

void Recorder::write(const at::Tensor& target, const at::Tensor& source) {
  at::Tensor contents = source;
  if (source.scalar_type() != target.scalar_type()) {
    const auto dtype = static_cast<std::int64_t>(target.scalar_type());
    contents = record(aten("aten::_to_copy"), {source, dtype, {}, {}, {}, false, {}})[0].toTensor();
  }
  const Value whole = find(target)->whole;
  if (!same_geometry(geometry_of(target), whole) || !same_geometry(geometry_of(contents), whole)) {
    const at::Tensor before = tensor_over(find(target)->seen, capture_key, whole);
    contents = record(aten("aten::as_strided_scatter"),
                      {before, contents, target.sizes().vec(), target.strides().vec(),
                       target.storage_offset()})[0]
                   .toTensor();
    if (!same_geometry(geometry_of(contents), whole))
      throw std::runtime_error("a part of a tensor with gaps is written to");
  }
  const ValueId value = value_of(contents);
  Base& base = *find(target);
  base.now = value;
  base.views = {value};
}

Stack Recorder::record_writing(const c10::OperatorHandle& op, const Stack& arguments,
                               const std::vector<std::size_t>& written) {
  for (const std::size_t place : written) {
    if (!arguments[place].isTensor()) refuse(op, "writes to a list of tensors");
    const Base* const base = find(arguments[place].toTensor());
    if (base == nullptr || base->seen.data() != nullptr)
      refuse_change(op, arguments[place].toTensor());
  }
  Stack returned;
  if (!add_to_gradient(op, arguments)) {
    const auto functional = functional_of(op);
    if (!functional) refuse(op, "writes in place, and libtorch has no form of it that does not");
    const auto count = static_cast<std::ptrdiff_t>(functional->schema().arguments().size());
    returned = record(*functional, Stack(arguments.begin(), arguments.begin() + count));
    const std::size_t besides = returned.size() - written.size();
    for (std::size_t i = 0; i < written.size(); ++i)
      write(arguments[written[i]].toTensor(), returned[besides + i].toTensor());
    returned.resize(besides);
  }
  if (returned.empty() && !op.schema().returns().empty()) {
    for (const std::size_t place : written)
      returned.push_back(arguments[place]);
  }
  return returned;
}

void Recorder::on_operator(const c10::OperatorHandle& called, Stack& stack) {
  const WithoutHook quiet;
  const std::size_t count = called.schema().arguments().size();
  Stack arguments(stack.end() - static_cast<std::ptrdiff_t>(count), stack.end());
  const c10::OperatorHandle& op = told_truly(called, arguments);
  const std::vector<std::size_t> written = written_arguments(op);
  bool tensors = false, ours = false;
  for_each_tensor(arguments, [&](const at::Tensor& tensor) {
    tensors = true;
    ours |= tensor.key_set().has_backend(capture_backend);
  });
  if (tensors && !ours) {
    // Of tensors made before the pass. What comes out is as constant as they are.
    if (is_random(op, arguments)) refuse(op, "draws random numbers outside the pass");
    if (!written.empty()) {
      const c10::IValue& constant = arguments[written.front()];
      refuse_change(op, constant.isTensor() ? constant.toTensor() : at::Tensor());
    }
    if (!multiplies_by_one(op, arguments)) return op.callBoxed(stack);
    torch::jit::drop(stack, count);
    stack.emplace_back(arguments[0].toTensor().alias());
    return;
  }
  refuse_what_depends_on_data(op, arguments);
  // As autograd will number what differentiates this.
  if (phase == Phase::forward)
    forward_.try_emplace(at::sequence_number::peek() - 1, graph_.nodes.size());
  torch::jit::drop(stack, count);
  if (op.hasTag(at::Tag::inplace_view)) {
    std::string name = op.operator_name().name;
    name.pop_back();  // the underscore
    const auto plain =
        c10::Dispatcher::singleton().findSchema({name, op.operator_name().overload_name});
    if (!plain || name == "aten::set" || name.starts_with("aten::resize"))
      refuse(op, "gives a tensor other memory");
    const at::Tensor self = arguments[0].toTensor();
    const at::Tensor view = record(*plain, std::move(arguments))[0].toTensor();
    self.unsafeGetTensorImpl()->set_sizes_and_strides(view.sizes(), view.strides(),
                                                      view.storage_offset());
    stack.emplace_back(self);
  } else {
    for (c10::IValue& result : written.empty() ? record(op, std::move(arguments))
                                               : record_writing(op, arguments, written))
      stack.push_back(std::move(result));
  }
}

}  // namespace teson::graph

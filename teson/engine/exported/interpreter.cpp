#include "teson/engine/exported/interpreter.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <string>
#include <vector>

#include <ATen/Context.h>
#include <ATen/ScalarOps.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/scaled_dot_product_attention.h>

#include "teson/model/document_attention.h"
#include "teson/model/flash_attention.h"

namespace teson::engine {
namespace {

using weights::ExportedArgument;
using weights::ExportedCall;

const ExportedArgument* find_argument(const ExportedCall& call, std::string_view name) {
  const auto found = std::ranges::find(call.arguments, name, &ExportedArgument::name);
  return found == call.arguments.end() ? nullptr : &*found;
}

const ExportedArgument& argument_of(const ExportedCall& call, std::string_view name) {
  const ExportedArgument* const found = find_argument(call, name);
  TORCH_CHECK(found != nullptr, call.op, " lacks its argument ", name);
  return *found;
}

// A tensor that lies in a buffer: an input or a constant.
struct StoredValue {
  explicit StoredValue(const ExportedCall& call) : offset(argument_of(call, "offset").whole) {
    const std::int64_t type = argument_of(call, "dtype").whole;
    TORCH_CHECK(type >= 0 && type <= static_cast<int>(at::kBFloat16), "unknown dtype ", type);
    dtype = static_cast<at::ScalarType>(type);
    for (const ExportedArgument& size : argument_of(call, "shape").list)
      shape.push_back(size.whole);
  }

  std::int64_t offset;
  at::ScalarType dtype = at::kFloat;
  std::vector<std::int64_t> shape;
};

// A capture sees CPU tensors, so libtorch would choose a kernel of attention that only CPUs have.
class PortableAttention {
 public:
  explicit PortableAttention(bool wanted) : before_(at::globalContext().userEnabledFlashSDP()) {
    if (wanted) at::globalContext().setSDPUseFlash(false);
  }
  ~PortableAttention() { at::globalContext().setSDPUseFlash(before_); }
  PortableAttention(const PortableAttention&) = delete;
  PortableAttention& operator=(const PortableAttention&) = delete;

 private:
  bool before_;
};

class Interpreter {
 public:
  explicit Interpreter(const ProgramInputs& inputs) : inputs_(inputs) {}

  at::Tensor run(std::span<const ExportedCall> calls) {
    const bool differentiates = at::GradMode::is_enabled();
    for (const ExportedCall& call : calls) {
      const at::AutoGradMode mode(differentiates && !call.no_grad);
      results_.push_back(result_of(call));
    }
    return results_.back().toTensor();
  }

 private:
  c10::IValue result_of(const ExportedCall& call) const {
    if (call.op == "constant") return inputs_.constants[results_.size()];
    if (call.op == "input") return input(StoredValue(call));
    if (call.op == "teson::attention") return attention(call);
    if (call.op != "parameter" && call.op != "getitem") return call_aten(call);
    const auto index = static_cast<std::size_t>(argument_of(call, "index").whole);
    if (call.op == "getitem") return value_of(argument_of(call, "of")).toList().get(index);
    TORCH_CHECK(index < inputs_.parameters.size(), "there is no parameter ", index);
    return inputs_.parameters[index];
  }

  const c10::IValue& value_of(const ExportedArgument& argument) const {
    return results_.at(static_cast<std::size_t>(argument.whole));
  }

  // The model may write to its copy. If it does not, the compiler drops the copy.
  at::Tensor input(const StoredValue& stored) const {
    constexpr std::int64_t word = sizeof(std::int64_t);
    const at::Tensor from = inputs_.batch.view({-1}).slice(0, stored.offset / word);
    const at::Tensor typed = stored.dtype == at::kLong ? from : from.view(stored.dtype);
    return typed.narrow(0, 0, c10::multiply_integers(stored.shape)).view(stored.shape).clone();
  }

  at::Tensor attention(const ExportedCall& call) const {
    const auto tensor = [&](const char* name) {
      return value_of(argument_of(call, name)).toTensor();
    };
    const at::Tensor query = tensor("query"), key = tensor("key"), value = tensor("value");
    const std::int64_t window = argument_of(call, "window").whole, length = query.size(2);
    const auto scale =
        decode(argument_of(call, "scale"), c10::FloatType::get()).toOptional<double>();
    std::optional<at::Tensor> positions;
    if (argument_of(call, "packed").whole != 0)
      positions = inputs_.batch.select(0, 1).narrow(1, 0, length);
    const ExportedArgument* const dropout = find_argument(call, "dropout_p");
    if (inputs_.target == graph::Target::gpu) {
      TORCH_CHECK(dropout == nullptr,
                  "the model was exported for CPUs; keep train.device = \"cpu\"");
      return model::flash_attention(query, key, value, positions, window, scale);
    }
    if (!positions && window == 0 && dropout == nullptr) {
      return at::scaled_dot_product_attention(query, key, value, std::nullopt, /*dropout_p=*/0,
                                              /*is_causal=*/true, scale,
                                              /*enable_gqa=*/key.size(1) != query.size(1));
    }
    if (!positions)
      positions = at::arange(length, inputs_.batch.options()).expand({query.size(0), length});
    // This kernel always scales by 1 / sqrt(size).
    const auto factor = static_cast<float>(scale ? *scale * std::sqrt(query.size(3)) : 1);
    const at::Tensor wide = query.to(at::kFloat);
    return model::document_attention(factor == 1 ? wide : wide.mul(factor), key.to(at::kFloat),
                                     value.to(at::kFloat), *positions, window,
                                     dropout == nullptr ? 0 : dropout->real)
        .to(query.scalar_type());
  }

  c10::IValue call_aten(const ExportedCall& call) const {
    const std::size_t dot = std::min(call.op.find('.'), call.op.size());
    const std::string name = call.op.substr(0, dot);
    const std::string overload = dot == call.op.size() ? "" : call.op.substr(dot + 1);
    TORCH_CHECK(name.starts_with("aten::") && name != "aten::from_file", name,
                " may not be called");
    const auto op = c10::Dispatcher::singleton().findSchemaOrThrow(name.c_str(), overload.c_str());
    torch::jit::Stack stack;
    for (const c10::Argument& declared : op.schema().arguments()) {
      const auto& otherwise = declared.default_value();
      if (otherwise && find_argument(call, declared.name()) == nullptr) {
        stack.push_back(*otherwise);
      } else {
        stack.push_back(
            decode(argument_of(call, declared.name()), declared.type(), declared.N().value_or(1)));
      }
    }
    const PortableAttention portable(inputs_.target == graph::Target::gpu);
    op.callBoxed(stack);
    if (stack.size() == 1) return stack.front();
    c10::impl::GenericList all(c10::AnyType::get());
    for (const c10::IValue& result : stack)
      all.push_back(result);
    return all;
  }

  // One number may stand for a list of `repeats`, as in stride=2.
  // NOLINTNEXTLINE(misc-no-recursion): it follows the type
  c10::IValue decode(const ExportedArgument& given, c10::TypePtr type, int repeats = 1) const {
    using enum ExportedArgument::Kind;
    if (given.kind == none)
      return type->kind() == c10::TypeKind::TensorType ? at::Tensor() : c10::IValue();
    if (given.kind == value) return value_of(given);
    if (const auto optional = type->cast<c10::OptionalType>()) type = optional->getElementType();
    if (const auto of_list = type->cast<c10::ListType>()) {
      const std::vector<ExportedArgument> same(static_cast<std::size_t>(repeats), given);
      c10::impl::GenericList all(of_list->getElementType());
      for (const ExportedArgument& element : given.kind == list ? given.list : same)
        all.push_back(decode(element, of_list->getElementType()));
      return all;
    }
    if (type->kind() == c10::TypeKind::DeviceObjType) return c10::Device(c10::kCPU);
    if (given.kind == text) return given.text;
    const c10::Scalar number = given.kind == real      ? c10::Scalar(given.real)
                               : given.kind == boolean ? c10::Scalar(given.whole != 0)
                                                       : c10::Scalar(given.whole);
    switch (type->kind()) {
      case c10::TypeKind::TensorType:
        return at::native::wrapped_scalar_tensor(number);
      case c10::TypeKind::FloatType:
        return number.toDouble();
      case c10::TypeKind::BoolType:
        return number.toBool();
      case c10::TypeKind::IntType:
        return number.toLong();
      default:
        return number;
    }
  }

  const ProgramInputs& inputs_;
  std::vector<c10::IValue> results_;  // by call
};

}  // namespace

std::vector<at::Tensor> constants_of(std::span<const ExportedCall> calls, std::string_view file) {
  std::vector<at::Tensor> constants(calls.size());
  for (std::size_t i = 0; i < calls.size(); ++i) {
    if (calls[i].op != "constant") continue;
    const StoredValue stored(calls[i]);
    const at::Tensor& tensor = constants[i] = at::empty(stored.shape, stored.dtype);
    const std::string_view bytes = file.substr(static_cast<std::size_t>(stored.offset));
    TORCH_CHECK(bytes.size() >= tensor.nbytes(), "the file of constants is cut off");
    std::copy_n(bytes.data(), tensor.nbytes(), static_cast<char*>(tensor.mutable_data_ptr()));
  }
  return constants;
}

at::Tensor interpret(std::span<const ExportedCall> calls, const ProgramInputs& inputs) {
  return Interpreter(inputs).run(calls);
}

}  // namespace teson::engine

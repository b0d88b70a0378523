// Wraps every CUDA kernel of ATen. The real one is rehearsed first, for its checks, refusals,
// allocations and launches. The CPU's kernel then fills in the values.
#include <cmath>
#include <cstring>
#include <set>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_flash_attention_forward.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/ScopeExit.h>

#include "mock.h"
#include "tests/test_device/allocator.h"

namespace {

using at::Tensor;
using c10::IValue;
using mock::Rehearsal;
using torch::jit::Stack;
using namespace teson::test_device;

// Host memory of this size is freshly mapped. So it has zeros, and takes no room while untouched.
constexpr std::size_t untouched_bytes_min = 32 << 20;

IValue mapped(const IValue& value, c10::function_ref<Tensor(const Tensor&)> map) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(map(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  const auto list = value.toList().copy();
  for (std::size_t i = 0; i < list.size(); ++i)
    list.set(i, mapped(list.get(i), map));
  return list;
}

std::vector<Tensor> tensors_in(const IValue& value) {
  std::vector<Tensor> found;
  mapped(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
  return found;
}

bool is_written(const c10::Argument& it) {
  return it.alias_info() && it.alias_info()->isWrite();
}
bool is_hollow(const Tensor& tensor) {
  return mock::is_hollow(tensor.storage().data());
}

bool any_hollow(const Stack& values) {
  for (const IValue& value : values)
    if (std::ranges::any_of(tensors_in(value), is_hollow)) return true;
  return false;
}

Tensor on_host(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  c10::Storage storage({}, tensor.storage().nbytes(),
                       c10::DataPtr(backing_memory(tensor.storage().data()), c10::kCPU),
                       c10::GetCPUAllocator(), /*resizable=*/true);
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                     tensor.storage_offset());
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

void note_access(const IValue& value, bool writes, const std::string& name) {
  if (mock::has_hollow_memory()) return;
  for (const Tensor& t : tensors_in(value)) {
    if (!t.is_cuda() || t.numel() == 0) continue;
    void* const stream =
        c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(t.device()).native_handle();
    const std::size_t bytes =
        at::detail::computeStorageNbytes(t.sizes(), t.strides(), t.itemsize());
    queue_access(reinterpret_cast<std::uintptr_t>(stream) / 2 % 256,
                 {t.const_data_ptr(), bytes, writes, name.c_str()});
  }
}

// Flash and memory-efficient attention, forward and backward. Their dropout is left out.
Stack attention(const c10::FunctionSchema& schema, const Stack& in) {
  const auto get = [&](const char* name) {
    const auto index = schema.argumentIndexWithName(name);
    return index ? in[*index] : IValue();
  };
  const Tensor q = get("query").toTensor().to(at::kFloat);
  const std::int64_t shared = q.size(1) / get("key").toTensor().size(1);
  const Tensor k = get("key").toTensor().to(at::kFloat).repeat_interleave(shared, 1);
  const Tensor v = get("value").toTensor().to(at::kFloat).repeat_interleave(shared, 1);
  const double scale = get("scale").toOptional<double>().value_or(1 / std::sqrt(q.size(3)));
  const Tensor scores = q.matmul(k.mT()).mul_(scale);
  for (const Tensor& bias : tensors_in(get("attn_bias")))
    scores.add_(bias);
  if (get("is_causal").toBool()) scores.add_(q.new_ones({q.size(2), k.size(2)}).tril().log());
  if (const auto left = get("window_size_left").toOptional<std::int64_t>(); left >= 0)
    scores.add_(q.new_ones({q.size(2), k.size(2)}).triu(-*left).log());
  const Tensor p = scores.softmax(-1).masked_fill(scores.isneginf(), 0);
  if (!schema.name().ends_with("backward")) return {p.matmul(v), scores.logsumexp(-1)};
  const Tensor g = in[0].toTensor().to(at::kFloat), dp = g.matmul(v.mT());
  const Tensor ds = p.mul(dp.sub(dp.mul(p).sum(-1, true)));
  const auto folded = [&](const Tensor& t) { return t.unflatten(1, {-1, shared}).sum(2); };
  return {ds.matmul(k).mul(scale), folded(ds.mT().matmul(q).mul(scale)), folded(p.mT().matmul(g)),
          ds};
}

// The operators beneath these take [batch, tokens, heads, size], or packed documents.
Stack flash_attention(const c10::FunctionSchema& schema, const Stack& in) {
  const bool is_backward = schema.name().ends_with("backward");
  const bool is_packed = in[0].toTensor().dim() == 3;
  const IValue& cuts = in[*schema.argumentIndexWithName("cum_seq_q")];
  Stack out;
  for (int i = 0; i < (is_backward ? 3 : 1); ++i)
    out.emplace_back(in[i + is_backward].toTensor().clone().zero_());
  for (std::int64_t n = 0; n < (is_packed ? cuts.toTensor().numel() - 1 : 1); ++n) {
    const auto cut = [&](std::int64_t i) { return cuts.toTensor()[i].item<int>(); };
    const auto part = [&](const IValue& all) {
      const Tensor& t = all.toTensor();
      return (is_packed ? t.slice(0, cut(n), cut(n + 1)).unsqueeze(0) : t).transpose(1, 2);
    };
    Stack one = in;
    for (int i = 0; i < 3 + is_backward; ++i)
      one[i] = part(in[i]);
    one = attention(schema, one);
    for (std::size_t i = 0; i < out.size(); ++i)
      part(out[i]).copy_(one[i].toTensor());
    if (!is_backward && !is_packed) out.push_back(one[1]);
  }
  return out;
}

// cuDNN's forward pass has FlashAttention's results, but its log-sum-exp has four axes.
void cudnn_attention(const c10::OperatorHandle& op, Stack* stack) {
  const Stack in = torch::jit::pop(*stack, op.schema().arguments().size());
  TORCH_CHECK(in[3].isNone(), "the mock's cuDNN takes no mask");
  const auto tokens_first = [&](int i) { return in[i].toTensor().transpose(1, 2); };
  const std::int64_t queries = tokens_first(0).size(1), keys = tokens_first(1).size(1);
  const auto [output, log_sums, state, unused, mask] = at::_flash_attention_forward(
      tokens_first(0), tokens_first(1), tokens_first(2), {}, {}, queries, keys, in[5].toDouble(),
      in[6].toBool(), false, in[8].toOptional<double>());
  torch::jit::push(*stack, output.transpose(1, 2), log_sums.unsqueeze(-1), Tensor(), Tensor(),
                   queries, keys, state, unused, Tensor());
}

// cuDNN's has other arguments than the CPU's, and a workspace.
Stack batch_norm(const std::string& name, Stack in) {
  auto& dispatcher = c10::Dispatcher::singleton();
  if (name.ends_with("backward")) {
    in = {in[1], in[0], in[2], in[3], in[4],
          in[5], in[6], true,  in[7], std::array{true, true, true}};
    dispatcher.findSchemaOrThrow("aten::native_batch_norm_backward", "").callBoxed(&in);
  } else {
    dispatcher.findSchemaOrThrow("aten::native_batch_norm", "").callBoxed(&in);
    in.emplace_back(in[0].toTensor().new_empty({0}, at::kByte));
  }
  return in;
}

Stack compute(const c10::OperatorHandle& op, Stack in) {
  const std::string& name = op.schema().name();
  if (name.starts_with("aten::_scaled_dot_product")) return attention(op.schema(), in);
  if (name.starts_with("aten::_flash_attention")) return flash_attention(op.schema(), in);
  if (name.starts_with("aten::cudnn_batch_norm")) return batch_norm(name, in);
  // CUDA leaves this buffer empty.
  if (name == "aten::log_sigmoid_backward") in[2] = in[1].toTensor().abs().neg().exp();
  // CUDA's kernels take mixed dtypes here. For products, fp32 is faster on most CPUs.
  static const std::set<std::string> widened = {"aten::_softmax",
                                                "aten::_log_softmax",
                                                "aten::_softmax_backward_data",
                                                "aten::_log_softmax_backward_data",
                                                "aten::native_layer_norm",
                                                "aten::native_layer_norm_backward",
                                                "aten::histc",
                                                "aten::mm",
                                                "aten::bmm",
                                                "aten::addmm"};
  if (widened.contains(name) && op.schema().overload_name().empty()) {
    for (IValue& value : in)
      value = mapped(
          value, [](const Tensor& t) { return t.dtype() == at::kDouble ? t : t.to(at::kFloat); });
    if (name.ends_with("softmax")) in.back() = false;
    if (name.ends_with("data")) in.back() = in[0].toTensor().scalar_type();
  }
  if (name.ends_with("mm") && op.schema().overload_name().starts_with("dtype")) {
    const int first = name == "aten::addmm";
    const Tensor sum =
        in[first].toTensor().to(at::kFloat).matmul(in[first + 1].toTensor().to(at::kFloat));
    if (first) sum.mul_(in[5].toScalar());
    if (first && in[4].toScalar().toDouble() != 0) sum.add_(in[0].toTensor(), in[4].toScalar());
    return {in.back().isTensor() ? in.back().toTensor().copy_(sum) : sum};
  }
  op.callBoxed(&in);
  return in;
}

class Wrapper final : public c10::OperatorKernel {
 public:
  explicit Wrapper(const c10::OperatorHandle& op)
      : real_(op.getComputedKernelForDispatchKey(c10::DispatchKey::CUDA)),
        is_copy_(op.schema().name() == "aten::copy_"),
        is_random_(op.hasTag(at::Tag::nondeterministic_seeded)) {}

  void operator()(const c10::OperatorHandle& op, c10::DispatchKeySet keys, Stack* stack) {
    if (mock::rehearsal() != Rehearsal::none) return real_.callBoxed(op, keys, stack);
    const c10::FunctionSchema& schema = op.schema();
    const Stack in = torch::jit::pop(*stack, schema.arguments().size());
    for (std::size_t i = 0; i < in.size(); ++i)
      note_access(in[i], is_written(schema.arguments()[i]), schema.name());
    Stack out = in;
    const bool is_rehearsed = rehearse(op, keys, out);
    const c10::impl::ExcludeDispatchKeyGuard plain(
        c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset);
    if (is_rehearsed && mock::has_hollow_memory() && (any_hollow(in) || any_hollow(out))) {
      for (const IValue& value : out)
        for (const Tensor& t : tensors_in(value))
          if (!is_hollow(t) && t.nbytes() < untouched_bytes_min) on_host(t).zero_();
    } else {
      fill(op, in, out, is_rehearsed);
    }
    for (std::size_t i = 0; i < out.size(); ++i) {
      if (!is_written(schema.returns()[i])) note_access(out[i], true, schema.name());
      stack->push_back(std::move(out[i]));
    }
  }

 private:
  bool rehearse(const c10::OperatorHandle& op, c10::DispatchKeySet keys, Stack& values) const {
    mock::rehearsal() = is_copy_ ? Rehearsal::of_copy : Rehearsal::of_operator;
    const auto end = c10::make_scope_exit([] { mock::rehearsal() = Rehearsal::none; });
    try {
      real_.callBoxed(op, keys, &values);
      return true;
    } catch (const mock::NeedsDevice&) {
      return false;
    }
  }

  // Random numbers follow from the seed and the offset of CUDA's generator.
  Stack draw(const c10::OperatorHandle& op, Stack in, bool is_rehearsed) const {
    at::Generator gpu = at::globalContext().defaultGenerator(c10::kCUDA);
    for (IValue& value : in)
      if (value.isGenerator()) gpu = std::exchange(value, IValue()).toGenerator();
    if (!is_rehearsed) gpu.set_offset(gpu.get_offset() + 4);
    at::Generator cpu = at::detail::getDefaultCPUGenerator();
    const auto restore =
        c10::make_scope_exit([&, state = cpu.get_state()] { cpu.set_state(state); });
    cpu.set_current_seed(gpu.current_seed() * 1000003 + gpu.get_offset());
    return compute(op, std::move(in));
  }

  void fill(const c10::OperatorHandle& op, const Stack& in, Stack& out, bool is_rehearsed) const {
    Stack host;
    for (const IValue& value : in)
      host.push_back(value.isDevice() ? IValue(c10::Device(c10::kCPU)) : mapped(value, on_host));
    const Stack values = is_random_ ? draw(op, host, is_rehearsed) : compute(op, host);
    if (is_rehearsed) {
      for (std::size_t i = 0; i < values.size() && i < out.size(); ++i) {
        if (is_written(op.schema().returns()[i])) continue;
        const auto to = tensors_in(out[i]), from = tensors_in(values[i]);
        for (std::size_t j = 0; j < to.size() && j < from.size(); ++j)
          if (to[j].numel() == from[j].numel())
            on_host(to[j]).copy_(from[j].reshape(to[j].sizes()));
      }
      return;
    }
    out.clear();
    for (const IValue& value : values) {
      out.push_back(mapped(value, [&](const Tensor& result) {
        Tensor to;
        for (std::size_t i = 0; i < in.size(); ++i)
          if (host[i].isTensor() && host[i].toTensor().is_same(result)) to = in[i].toTensor();
        if (!to.defined()) to = result.new_empty({0}, result.options().device(c10::kCUDA));
        on_host(to.resize_(result.sizes())).copy_(result);
        return to;
      }));
    }
  }

  c10::SafeKernelFunction real_;
  bool is_copy_, is_random_;
};

bool needs_wrapper(const c10::OperatorHandle& op) {
  static const std::set<std::string> host_only = {"aten::empty",
                                                  "aten::empty_strided",
                                                  "aten::resize_",
                                                  "aten::set_",
                                                  "aten::is_set_to",
                                                  "aten::record_stream",
                                                  "aten::_local_scalar_dense",
                                                  "aten::_fused_sdp_choice",
                                                  "aten::_efficientzerotensor",
                                                  "aten::_use_cudnn_ctc_loss",
                                                  "aten::_use_miopen_ctc_loss"};
  static const std::set<std::string> composite = {"aten::copy_", "aten::convolution",
                                                  "aten::convolution_backward"};
  const std::string& name = op.schema().name();
  const auto& results = op.schema().returns();
  const bool is_view = !results.empty() && results[0].alias_info() && !is_written(results[0]);
  if (!name.starts_with("aten::") || is_view || host_only.contains(name)) return false;
  return op.hasKernelForDispatchKey(c10::DispatchKey::CUDA) || composite.contains(name);
}

const bool is_registered = [] {
  struct Quiet : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } quiet;
  const c10::WarningUtils::WarningHandlerGuard about_overriding(&quiet);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    if (const auto op = dispatcher.findSchema(name); op && needs_wrapper(*op)) {
      auto kernel = c10::KernelFunction::makeFromBoxedFunctor(std::make_unique<Wrapper>(*op));
      if (name.name == "aten::_scaled_dot_product_cudnn_attention")
        kernel = c10::KernelFunction::makeFromBoxedFunction<&cudnn_attention>();
      new auto(dispatcher.registerImpl(name, c10::DispatchKey::CUDA, kernel, {}, nullptr, "mock"));
    }
  }
  return true;
}();

}  // namespace

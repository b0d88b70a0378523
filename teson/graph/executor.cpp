#include "teson/graph/executor.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/List.h>
#include <ATen/core/stack.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <fmt/format.h>
#include <sys/mman.h>

#include "teson/base/check.h"
#include "teson/graph/first_line.h"
#include "teson/graph/gpu/add_product.h"
#include "teson/graph/gpu/region_kernels.h"
#include "teson/graph/internal/call_plan.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/memory_plan.h"
#include "teson/graph/shapes_text.h"
#include "teson/graph/verify.h"
#include "teson/profile/scope.h"

namespace teson::graph {
namespace {

using torch::jit::Stack;

using Memory = std::shared_ptr<std::byte>;

constexpr std::size_t huge_page = std::size_t{2} << 20;

// On a CPU in huge pages, where the system has them to give.
Memory allocate(std::int64_t bytes, c10::Device device) {
  if (!device.is_cpu()) {
    const at::Tensor block = at::empty({bytes}, at::device(device).dtype(at::kByte));
    return {static_cast<std::byte*>(block.mutable_data_ptr()), [block](std::byte*) {}};
  }
  const std::size_t size = (static_cast<std::size_t>(bytes) + huge_page) / huge_page * huge_page;
  Memory memory(static_cast<std::byte*>(std::aligned_alloc(huge_page, size)), std::free);
  if (memory == nullptr) throw std::bad_alloc();
  (void)::madvise(memory.get(), size, MADV_HUGEPAGE);
  return memory;
}

// One node as it is run.
struct Call : PlannedCall {
  Stack arguments;                     // of the operator
  std::vector<std::size_t> last_uses;  // storages that nobody needs after it
  std::vector<std::size_t> in_slot;    // of a collective: its bucket's parameters or gradients
  std::string name, shapes;            // for profiles; empty until the first one
};

// Strides of dimensions of size 1 mean nothing.
bool has_layout(const at::Tensor& tensor, const Value& value) {
  for (std::size_t i = 0; i < value.sizes.size(); ++i)
    if (value.sizes[i] != 1 && tensor.strides()[i] != value.strides[i]) return false;
  return tensor.storage_offset() == value.offset;
}

at::Tensor host_bytes(const c10::Storage& storage) {
  const Value all{
      .sizes = {static_cast<std::int64_t>(storage.nbytes())}, .strides = {1}, .dtype = at::kByte};
  return tensor_over(storage, c10::DispatchKey::CPU, all);
}

// Where a storage begins in its flat array. That of gradients is fp32, whatever the slot's type.
std::int64_t first_element(const Storage& storage, const at::Tensor& slot) {
  return storage.position /
         (storage.place == Place::gradient ? std::int64_t{sizeof(float)} : slot.element_size());
}

Result<std::optional<gpu::RegionKernels>> load_kernels(const Graph& graph, c10::Device device) {
  if (device.is_cpu()) return std::nullopt;
  const auto adds_product = [op = gpu::add_product_operator()](const Node& node) {
    return node.op == op;
  };
  if (std::ranges::any_of(graph.nodes, adds_product))
    TESON_TRY_VOID(gpu::check_add_product(device));
  if (std::ranges::none_of(graph.nodes, [](const Node& node) { return node.kernel != nullptr; }))
    return std::nullopt;
  return gpu::RegionKernels::load(graph, device);
}

}  // namespace

class Executor::Impl {
 public:
  Impl(Graph graph, const void* weights, const ExecutorOptions& options,
       std::optional<gpu::RegionKernels> regions)
      : graph_(std::move(graph)),
        regions_(std::move(regions)),
        options_(options),
        weights_(static_cast<const std::byte*>(weights)) {
    const CallPlan planned(graph_);
    plan_ = planned.memory;
    place_storages(weights);
    const c10::DispatchKey key = at::device(options_.device).computeDispatchKey();
    for (const Value& value : graph_.values)
      tensors_.push_back(tensor_over(storages_[size(value.storage)], key, value));
    for (const PlannedCall& call : planned.calls) {
      if (call.op && !options_.device.is_cpu() && !call.op->hasComputedKernelForDispatchKey(key)) {
        throw std::runtime_error(
            fmt::format("{} has no kernel for {}; set train.engine = \"eager\"",
                        graph_.nodes[call.node].name(), options_.device.str()));
      }
      calls_.push_back({call, {}, {}, storages_in_slot(graph_.nodes[call.node])});
      if (call.op) prepare_arguments(calls_.back());
    }
    note_last_uses(planned.lives);
  }

  Result<at::Tensor> enqueue(const void* input, float* gradient, const Observer& observer) {
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    bind(const_cast<void*>(input), gradient);  // NOLINT(*-const-cast): it is only read
    if (options_.fill_free_memory) std::memset(memory_.get(), 0xff, size(plan_.bytes));
    profile::Recorder* const recorder = profile::current();
    for (Call& call : calls_) {
      current_ = call.node;
      profile::Scope scope = recorder == nullptr ? profile::Scope() : scope_of(call);
      if (call.op) {
        stack_.assign(call.arguments.begin(), call.arguments.end());
        call.op->callBoxed(stack_);
        if (call.allocates) keep_results(graph_.nodes[call.node]);
      } else if (const auto& collective = graph_.nodes[call.node].collective) {
        bind_slot(*collective, call.in_slot);
      } else if (const Node& node = graph_.nodes[call.node]; node.kernel) {
        run_kernel(node);
      } else {
        TESON_TRY_VOID(options_.communicate(node, tensor(node.arguments[0].values[0]),
                                            tensor(node.results[0])));
      }
      scope.end();
      if (observer) TESON_TRY_VOID(observer(graph_.nodes[call.node]));
      for (const std::size_t storage : call.last_uses)
        release(storage);
    }
    stack_.clear();
    return tensors_[size(graph_.outputs.front().value)];
  }

  void bind_saved(std::span<std::byte> memory) {
    saved_ = memory;
    for (const std::size_t i : saved_storages_)
      point(i, memory.data() + graph_.storages[i].position);
  }

  const Graph& graph() const { return graph_; }
  const Node& current() const { return graph_.nodes[current_]; }
  const at::Tensor& tensor(ValueId value) const { return tensors_[size(value)]; }
  std::int64_t bytes() const { return plan_.bytes; }

 private:
  static std::size_t size(std::int64_t number) { return static_cast<std::size_t>(number); }

  // The observer carries out collectives, and records them.
  profile::Scope scope_of(Call& call) const {
    const Node& node = graph_.nodes[call.node];
    if (node.collective && node.collective->kind != Collective::Kind::zero_gradient) return {};
    if (call.name.empty()) {
      call.name = node.op ? node.op->operator_name().name : node.name();
      std::vector<Value> inputs;
      for (const Argument& argument : node.arguments) {
        for (const ValueId value : argument.values)
          if (value != no_value) inputs.push_back(graph_.at(value));
      }
      call.shapes = shapes_text(inputs);
    }
    const bool is_forward = node.phase == Phase::forward && !node.collective;
    return profile::Scope(
        profile::Label{.kind = is_forward ? profile::Kind::forward : profile::Kind::backward,
                       .name = call.name,
                       .module = node.module,
                       .shapes = call.shapes});
  }

  void place_storages(const void* weights) {
    const Executor* const other = options_.shares_with;
    memory_ = other != nullptr && other->bytes() >= plan_.bytes
                  ? other->impl_->memory_
                  : allocate(plan_.bytes, options_.device);
    for (std::size_t i = 0; i < graph_.storages.size(); ++i) {
      const Storage& storage = graph_.storages[i];
      if (storage.place == Place::constant) {
        storages_.push_back(host_bytes(storage.constant.storage()).to(options_.device).storage());
        continue;
      }
      storages_.push_back(empty_storage(size(storage.bytes), options_.device));
      if (storage.place == Place::parameter || storage.place == Place::gradient) flat_.push_back(i);
      if (storage.place == Place::saved) saved_storages_.push_back(i);
      if (plan_.offsets[i] >= 0) {
        point(i, memory_.get() + plan_.offsets[i]);
      } else if (storage.place == Place::input) {
        place_input(i);
      } else if (storage.place == Place::parameter && weights != nullptr) {
        place_parameter(i);
      }
    }
    kept_.resize(storages_.size());
  }

  void place_parameter(std::size_t i) {
    const Storage& storage = graph_.storages[i];
    const bool is_apart = !options_.frozen.empty() && storage.position >= options_.frozen_position;
    const std::byte* const memory =
        is_apart ? options_.frozen.data() + (storage.position - options_.frozen_position)
                 : weights_ + storage.position;
    // NOLINTNEXTLINE(*-const-cast): libtorch has no tensors that are read-only
    point(i, const_cast<std::byte*>(memory));
    if (!is_apart) weight_bytes_ = std::max(weight_bytes_, storage.position + storage.bytes);
  }

  void place_input(std::size_t storage) {
    host_input_ = storages_[storage];
    if (options_.device.is_cpu()) return;
    const std::int64_t bytes = graph_.storages[storage].bytes;
    host_input_ = empty_storage(size(bytes), c10::kCPU);
    device_input_ = at::empty({bytes}, at::device(options_.device).dtype(at::kByte));
    point(storage, device_input_.mutable_data_ptr());
  }

  std::vector<std::size_t> storages_in_slot(const Node& node) const {
    using enum Collective::Kind;
    if (!node.collective || node.collective->slot == no_value) return {};
    const auto& [kind, bucket, begin, end, slot] = *node.collective;
    if (kind == all_gather || kind == wait_reduce_scatter) return {};
    const Place place =
        kind == wait_all_gather || kind == reshard ? Place::parameter : Place::gradient;
    std::vector<std::size_t> found;
    for (const std::size_t i : flat_) {
      const std::int64_t element = first_element(graph_.storages[i], tensor(slot));
      if (graph_.storages[i].place == place && element >= begin && element < end)
        found.push_back(i);
    }
    return found;
  }

  // While they may not be used the storages are null, so a wrong schedule cannot go unnoticed.
  void bind_slot(const Collective& collective, const std::vector<std::size_t>& storages) {
    using enum Collective::Kind;
    if (collective.slot == no_value) return;
    const at::Tensor& slot = tensor(collective.slot);
    if (collective.kind == zero_gradient) slot.zero_();
    const bool opens = collective.kind == wait_all_gather || collective.kind == zero_gradient;
    for (const std::size_t i : storages) {
      const auto offset =
          (first_element(graph_.storages[i], slot) - collective.begin) * slot.element_size();
      point(i, opens ? static_cast<std::byte*>(slot.mutable_data_ptr()) + offset : nullptr);
    }
  }

  void point(std::size_t storage, void* memory) {
    storages_[storage].set_data_ptr_noswap(c10::DataPtr(memory, options_.device));
  }

  void prepare_arguments(Call& call) const {
    const Node& node = graph_.nodes[call.node];
    const auto copied = node.adds_to.empty() ? copied_argument(node) : std::nullopt;
    if (copied) {
      call.arguments = {tensors_[size(node.results.front())],
                        tensors_[size(node.arguments[*copied].values.front())], false};
      return;
    }
    for (std::size_t i = 0; i < node.arguments.size(); ++i)
      call.arguments.push_back(argument(node.arguments[i], node.op->schema().arguments()[i]));
    if (call.allocates || !node.adds_to.empty()) return;
    for (const ValueId result : node.results)
      call.arguments.emplace_back(tensors_[size(result)]);
  }

  c10::IValue argument(const Argument& argument, const c10::Argument& declared) const {
    if (argument.constant.isDevice()) return options_.device;
    if (argument.is_constant()) return argument.constant;
    if (declared.name().starts_with("host_")) {
      TESON_CHECK(graph_.storage_of(argument.values.front()).place == Place::input);
      return tensor_over(host_input_, c10::DispatchKey::CPU, graph_.at(argument.values.front()));
    }
    if (!argument.list) return tensors_[size(argument.values.front())];
    if (declared.type()->isSubtypeOf(*c10::ListType::ofTensors())) {
      c10::List<at::Tensor> list;
      for (const ValueId value : argument.values)
        list.push_back(value == no_value ? at::Tensor() : tensors_[size(value)]);
      return list;
    }
    c10::List<std::optional<at::Tensor>> list;
    for (const ValueId value : argument.values)
      list.push_back(value == no_value ? std::nullopt : std::make_optional(tensors_[size(value)]));
    return list;
  }

  void note_last_uses(const std::vector<Lifetime>& lives) {
    for (std::size_t i = 0; i < storages_.size(); ++i) {
      if (graph_.storages[i].place != Place::plan) continue;
      if (plan_.offsets[i] >= 0 && !options_.fill_free_memory) continue;
      // The last call at or before the last use, which may be a view.
      const auto after = std::find_if(calls_.rbegin(), calls_.rend(), [&](const Call& call) {
        return static_cast<std::int32_t>(call.node) <= lives[i].last;
      });
      if (after != calls_.rend() && size(lives[i].last) < graph_.nodes.size())
        after->last_uses.push_back(i);
    }
  }

  void bind(void* input, float* gradient) {
    if (host_input_) host_input_.set_data_ptr_noswap(c10::DataPtr(input, c10::kCPU));
    if (device_input_.defined()) {
      const at::Tensor pinned =
          at::empty(device_input_.sizes(), at::dtype(at::kByte).pinned_memory(true));
      device_input_.copy_(pinned.copy_(host_bytes(host_input_)), /*non_blocking=*/true);
    }
    for (const std::size_t i : flat_) {
      const Storage& storage = graph_.storages[i];
      if (storage.place == Place::gradient && gradient != gradient_)
        point(i, reinterpret_cast<std::byte*>(gradient) + storage.position);
    }
    gradient_ = gradient;
  }

  void keep_results(const Node& node) {
    std::size_t next = 0;
    const auto keep = [&](at::Tensor tensor) {
      const ValueId result = node.results[next++];
      if (result == no_value) return;
      const Value& value = graph_.at(result);
      if (tensor.sizes() != at::IntArrayRef(value.sizes) || tensor.scalar_type() != value.dtype)
        throw std::runtime_error(fmt::format("returned {}, expected {}",
                                             to_string(geometry_of(tensor)), to_string(value)));
      if (graph_.storage_of(result).place == Place::saved) {
        tensors_[size(result)].copy_(tensor);
        return;
      }
      // It may have given back an argument, whose memory is another's soon.
      const auto* const data = static_cast<const std::byte*>(tensor.storage().data());
      const auto frozen = options_.frozen;
      const bool ours = (data >= memory_.get() && data < memory_.get() + plan_.bytes) ||
                        (data >= weights_ && data < weights_ + weight_bytes_) ||
                        (data >= saved_.data() && data < saved_.data() + saved_.size()) ||
                        (data >= frozen.data() && data < frozen.data() + frozen.size());
      if (ours || !has_layout(tensor, value)) {
        at::Tensor copy = at::empty_strided(value.sizes, value.strides, tensor.options());
        copy.copy_(tensor);
        tensor = std::move(copy);
      }
      const std::size_t storage = size(value.storage);
      point(storage, tensor.storage().mutable_data());
      kept_[storage] = std::move(tensor);
    };
    for (c10::IValue& result : stack_) {
      if (result.isTensorList()) {
        for (const at::Tensor& tensor : result.toTensorVector())
          keep(tensor);
      } else if (result.isTensor()) {
        keep(std::move(result).toTensor());
      }
    }
  }

  void run_kernel(const Node& node) {
    inputs_.clear();
    outputs_.clear();
    for (const Argument& argument : node.arguments)
      inputs_.push_back(tensors_[size(argument.values.front())].const_data_ptr());
    for (const ValueId result : node.results)
      outputs_.push_back(tensors_[size(result)].mutable_data_ptr());
    for (const ValueId gradient : node.adds_to)
      outputs_.push_back(tensors_[size(gradient)].mutable_data_ptr());
    if (regions_) return regions_->launch(*node.kernel, inputs_, outputs_);
    node.kernel->run(inputs_, outputs_);
  }

  void release(std::size_t storage) {
    if (kept_[storage].defined()) {
      kept_[storage].reset();
      point(storage, nullptr);
    } else if (plan_.offsets[storage] >= 0) {
      std::memset(memory_.get() + plan_.offsets[storage], 0xff,
                  size(graph_.storages[storage].bytes));
    }
  }

  Graph graph_;
  std::optional<gpu::RegionKernels> regions_;  // on a device
  ExecutorOptions options_;
  std::vector<Call> calls_;
  MemoryPlan plan_;
  Memory memory_;
  const std::byte* weights_;
  std::int64_t weight_bytes_ = 0;
  std::vector<c10::Storage> storages_;  // by Graph::storages
  std::vector<at::Tensor> tensors_;     // by value
  std::vector<at::Tensor> kept_;        // libtorch's own results, by storage
  std::vector<std::size_t> flat_;       // the storages of parameters and gradients
  std::vector<std::size_t> saved_storages_;
  std::span<std::byte> saved_;
  c10::Storage host_input_;
  at::Tensor device_input_;  // undefined on a CPU
  float* gradient_ = nullptr;
  std::size_t current_ = 0;
  // Used by every call, so that they allocate once.
  Stack stack_;
  std::vector<const void*> inputs_;
  std::vector<void*> outputs_;
};

Executor::Executor(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}
Executor::~Executor() = default;

Result<std::unique_ptr<Executor>> Executor::create(Graph graph, const void* weights,
                                                   const ExecutorOptions& options) {
  TESON_TRY_VOID(verify(graph));
  if (graph.at(graph.outputs.front().value).dtype != at::kFloat)
    return fail(ErrorKind::invalid, fmt::format("the loss is {}, expected float",
                                                to_string(graph.at(graph.outputs.front().value))));
  try {
    TESON_TRY(auto regions, load_kernels(graph, options.device));
    return std::unique_ptr<Executor>(new Executor(
        std::make_unique<Impl>(std::move(graph), weights, options, std::move(regions))));
  } catch (const c10::OutOfMemoryError&) {
    throw;
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed, fmt::format("preparing a graph: {}", first_line(error)));
  }
}

Result<float> Executor::run(const void* input, float* gradient, const Observer& observer) {
  TESON_TRY(const at::Tensor loss, enqueue(input, gradient, observer));
  return loss.item<float>();
}

Result<at::Tensor> Executor::enqueue(const void* input, float* gradient, const Observer& observer) {
  try {
    return impl_->enqueue(input, gradient, observer);
  } catch (const c10::OutOfMemoryError&) {
    throw;
  } catch (const std::exception& error) {
    const Node& node = impl_->current();
    return fail(ErrorKind::failed,
                fmt::format("{} of {}: {}", node.name(),
                            node.module.empty() ? "the model" : node.module, first_line(error)));
  }
}

void Executor::bind_saved(std::span<std::byte> memory) {
  impl_->bind_saved(memory);
}

const Graph& Executor::graph() const {
  return impl_->graph();
}

const at::Tensor& Executor::tensor(ValueId value) const {
  return impl_->tensor(value);
}

std::int64_t Executor::bytes() const {
  return impl_->bytes();
}

}  // namespace teson::graph

#include "teson/engine/watched_backward.h"

#include <memory>
#include <optional>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include <c10/util/ScopeExit.h>
#include <torch/csrc/autograd/functions/accumulate_grad.h>

#include "teson/engine/flat_parameters.h"

namespace teson::engine {
namespace {

namespace autograd = torch::autograd;
using Accumulators = std::unordered_map<const c10::TensorImpl*, autograd::Node*>;

class AfterNode final : public autograd::FunctionPostHook {
 public:
  explicit AfterNode(std::function<void()> call) : call_(std::move(call)) {}
  autograd::variable_list operator()(const autograd::variable_list& outputs,
                                     const autograd::variable_list& /*inputs*/) override {
    call_();
    return outputs;
  }

 private:
  std::function<void()> call_;
};

// By leaf. Nothing if the graph has a custom function.
std::optional<Accumulators> accumulators_of(const at::Tensor& loss) {
  Accumulators found;
  std::unordered_set<const autograd::Node*> seen;
  std::vector<autograd::Node*> pending{loss.grad_fn().get()};
  if (pending.back() == nullptr) return std::nullopt;
  while (!pending.empty()) {
    autograd::Node* const node = pending.back();
    pending.pop_back();
    if (node == nullptr || !seen.insert(node).second) continue;
    if (node->name().find("CppNode") != std::string::npos) return std::nullopt;
    if (const auto* const leaf = dynamic_cast<autograd::AccumulateGrad*>(node))
      found.emplace(leaf->variable.unsafeGetTensorImpl(), node);
    for (const autograd::Edge& edge : node->next_edges())
      pending.push_back(edge.function.get());
  }
  return found;
}

}  // namespace

void watched_backward(const at::Tensor& loss, const FlatParameters& parameters,
                      const std::function<void(std::size_t entry)>& on_final) {
  // A module may keep an accumulator alive beyond this pass.
  std::vector<std::pair<autograd::Node*, std::uintptr_t>> hooks;
  const auto remove_hooks = c10::make_scope_exit([&] {
    for (const auto& [node, key] : hooks)
      node->del_post_hook(key);
  });
  const std::optional<Accumulators> accumulators = accumulators_of(loss);
  for (std::size_t entry = 0; accumulators && entry < parameters.leaves().size(); ++entry) {
    const auto found = accumulators->find(parameters.leaves()[entry].unsafeGetTensorImpl());
    if (found == accumulators->end()) {
      on_final(entry);
      continue;
    }
    auto hook = std::make_unique<AfterNode>([&on_final, entry] { on_final(entry); });
    hooks.emplace_back(found->second, found->second->add_post_hook(std::move(hook)));
  }
  loss.backward();
}

}  // namespace teson::engine

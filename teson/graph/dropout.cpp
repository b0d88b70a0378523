#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/empty.h>

#include "teson/graph/graph.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// What as many calls of the engine give, in a loop that is vectorized.
void draw_words(at::mt19937& engine, std::span<std::uint32_t> words) {
  while (!words.empty()) {
    words[0] = engine();  // which renews the state if that is used up
    at::mt19937_data_pod data = engine.data();
    const auto count = std::min(words.size(), static_cast<std::size_t>(data.left_)) - 1;
    const std::uint32_t* const state = data.state_.data() + data.next_;
    for (std::size_t i = 0; i < count; ++i) {
      std::uint32_t word = state[i] ^ (state[i] >> 11);
      word ^= (word << 7) & 0x9d2c5680;
      word ^= (word << 15) & 0xefc60000;
      words[i + 1] = word ^ (word >> 18);
    }
    data.left_ -= static_cast<int>(count);
    data.next_ += static_cast<std::uint32_t>(count);
    engine.set_data(data);
    words = words.subspan(count + 1);
  }
}

// Libtorch keeps an element if a fraction of 53 bits, taken from two words, is below `p`.
template <typename T>
void draw_mask(const at::Generator& from, double p, std::span<T> mask) {
  auto& generator = *at::check_generator<at::CPUGeneratorImpl>(from);
  const std::lock_guard lock(generator.mutex_);
  at::mt19937 engine = generator.engine();
  const auto bound = static_cast<std::uint64_t>(std::ceil(std::ldexp(p, 53)));
  std::array<std::uint32_t, 4096> words{};
  while (!mask.empty()) {
    const std::size_t count = std::min(mask.size(), words.size() / 2);
    draw_words(engine, std::span(words).first(2 * count));
    for (std::size_t i = 0; i < count; ++i) {
      const std::uint64_t fraction =
          std::uint64_t{words[2 * i] & 0x1fffff} << 32 | words[2 * i + 1];
      mask[i] = static_cast<T>(static_cast<std::int32_t>((fraction - bound) >> 63));
    }
    mask = mask.subspan(count);
  }
  generator.set_engine(engine);
}

// Some builds of libtorch draw with MKL instead.
bool draws_as_libtorch() {
  const at::Tensor ours = at::empty({256}), theirs = at::empty({256});
  draw_mask(at::detail::createCPUGenerator(1), 0.5, std::span(ours.data_ptr<float>(), 256));
  return ours.equal(theirs.bernoulli_(0.5, at::detail::createCPUGenerator(1)));
}

// () -> a mask of `T`
template <typename T>
class DropoutMask final : public Kernel {
 public:
  DropoutMask(double p, std::int64_t elements)
      : p_(p), elements_(static_cast<std::size_t>(elements)) {}

  std::string name() const override { return "dropout_mask"; }

  void run(std::span<const void* const>, std::span<void* const> results) override {
    draw_mask(at::detail::getDefaultCPUGenerator(), p_,
              std::span(static_cast<T*>(results[0]), elements_));
  }

 private:
  double p_;
  std::size_t elements_;
};

std::shared_ptr<Kernel> mask_kernel(const Graph& graph, const Node& node) {
  if (node.name() != "aten::bernoulli.p") return nullptr;
  const c10::IValue& p = node.arguments[1].constant;
  const Value& mask = graph.at(node.results[0]);
  if (!p.isDouble() || !node.arguments[2].is_none() || !mask.contiguous()) return nullptr;
  if (!(p.toDouble() >= 0 && p.toDouble() <= 1)) return nullptr;
  if (mask.dtype == at::kFloat)
    return std::make_shared<DropoutMask<float>>(p.toDouble(), mask.elements());
  if (mask.dtype == at::kBool)
    return std::make_shared<DropoutMask<std::uint8_t>>(p.toDouble(), mask.elements());
  return nullptr;
}

}  // namespace

bool dropout(Graph& graph) {
  bool changed = false;
  for (Node& node : graph.nodes) {
    auto kernel = mask_kernel(graph, node);
    if (kernel == nullptr) continue;
    if (!changed && !draws_as_libtorch()) return false;
    node.kernel = std::move(kernel);
    node.op.reset();
    node.arguments.clear();
    changed = true;
  }
  if (changed) remove_unread(graph);
  return changed;
}

}  // namespace teson::graph

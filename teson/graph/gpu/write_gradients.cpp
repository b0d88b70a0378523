#include "teson/graph/gpu/write_gradients.h"

#include <algorithm>
#include <map>
#include <utility>

#include "teson/graph/gpu/add_product.h"
#include "teson/graph/gpu/gradient_operators.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/memory_plan.h"

namespace teson::graph::gpu {
namespace {

constexpr std::int64_t bf16_bytes = 2;

// The places of the nodes that add to each gradient, by its first element in the flat array.
std::map<std::int64_t, std::vector<std::size_t>> gradient_writers(const Graph& graph) {
  std::map<std::int64_t, std::vector<std::size_t>> writers;
  for (std::size_t place = 0; place < graph.nodes.size(); ++place) {
    for (const ValueId gradient : graph.nodes[place].adds_to)
      writers[graph.storage_of(gradient).position / std::int64_t{sizeof(float)}].push_back(place);
  }
  return writers;
}

class GradientRewriter {
 public:
  explicit GradientRewriter(Graph& graph)
      : graph_(graph),
        makers_(makers(graph)),
        lives_(lifetimes(graph)),
        reads_(graph.values.size()) {
    for (const Node& node : graph.nodes) {
      for (const ValueId value : operands_of(node))
        ++reads_[index(value)];
    }
  }

  void slice_table(std::size_t place) {
    Node& sum = graph_.nodes[place];
    Node* const table = term_of(sum, "aten::embedding_dense_backward");
    if (table == nullptr) return;
    sum.op = add_rows_operator();
    sum.arguments = {table->argument("grad_output"), table->argument("indices"),
                     table->argument("padding_idx"), table->argument("scale_grad_by_freq"),
                     sum.arguments[0]};
    *table = {};
  }

  // `places`: all that add to one gradient.
  void round_product(const std::vector<std::size_t>& places) {
    std::vector<Product> products;
    for (const std::size_t place : places) {
      const std::optional<Product> product = product_of(place);
      if (!product) return;
      products.push_back(*product);
    }
    if (products.size() > 1 && !are_few_chunks(products)) return;
    Node write = graph_.nodes[places.back()];
    const Product whole = products.size() > 1 ? join(products) : products.front();
    write.op = write_product_operator();
    write.arguments = {Argument::of(whole.left), Argument::of(whole.right), write.arguments[0]};
    after_.emplace(whole.place, std::move(write));
    for (const std::size_t place : places) {
      if (Node* const product = term_of(graph_.nodes[place], "aten::mm")) *product = {};
      graph_.nodes[place] = {};
    }
  }

  void finish() {
    std::vector<Node> nodes = std::exchange(graph_.nodes, {});
    auto added = after_.begin();
    for (std::size_t place = 0; place < nodes.size(); ++place) {
      if (!nodes[place].empty()) graph_.nodes.push_back(std::move(nodes[place]));
      for (; added != after_.end() && added->first == place; ++added)
        graph_.nodes.push_back(std::move(added->second));
    }
  }

 private:
  struct Product {
    std::size_t place;
    ValueId left, right;
  };

  // The call whose result `sum` adds to a gradient, if it has this name and no other reader.
  Node* term_of(const Node& sum, std::string_view name) const {
    if (sum.name() != "aten::add_.Tensor") return nullptr;
    const std::size_t term = index(sum.arguments[1].values.front());
    const std::int32_t maker = makers_[term];
    if (maker < 0 || reads_[term] > 1 || graph_.nodes[index(maker)].name() != name) return nullptr;
    return &graph_.nodes[index(maker)];
  }

  // Without fused kernels, the product and the sum are two calls.
  std::optional<Product> product_of(std::size_t place) const {
    const Node& sum = graph_.nodes[place];
    const Node* const call = sum.op == add_product_operator() ? &sum : term_of(sum, "aten::mm");
    if (call == nullptr) return std::nullopt;
    const std::vector<ValueId> operands = operands_of(*call);
    if (graph_.at(operands.back()).dtype != at::kBFloat16) return std::nullopt;
    return Product{place, operands.end()[-2], operands.back()};
  }

  // In the chunks of a loss, each left factor is a transposed gradient of logits, and the right
  // ones are consecutive rows of the hidden states.
  bool are_few_chunks(const std::vector<Product>& products) const {
    const Value& first = graph_.at(products.front().right);
    const std::int64_t width = first.sizes[1];
    std::int64_t tokens = 0;
    for (const auto& [place, left, right] : products) {
      const Value &logits = graph_.at(left), &hidden = graph_.at(right);
      const bool is_whole =
          logits.strides[0] == 1 && graph_.storage_of(left).bytes == bf16_bytes * logits.elements();
      const bool is_next = hidden.storage == first.storage && hidden.contiguous() &&
                           hidden.offset == first.offset + tokens * width;
      if (graph_.nodes[place].phase != Phase::forward || !is_whole || !is_next) return false;
      tokens += hidden.sizes[0];
    }
    return tokens <= 2 * width;
  }

  // Lets the left factors lie in one storage. Their product comes after their last other use, when
  // the head's weights are no longer needed.
  Product join(const std::vector<Product>& chunks) {
    const auto place = index(lives_[index(graph_.at(chunks.back().left).storage)].last);
    const std::int32_t joined = graph_.at(graph_.add_value({0}, at::kBFloat16)).storage;
    std::vector<ValueId> lefts, rights;
    std::int64_t elements = 0;
    for (const Product& chunk : chunks) {
      const std::int32_t own = graph_.at(chunk.left).storage;
      for (Value& value : graph_.values) {
        if (value.storage != own) continue;
        value.storage = joined;
        value.offset += elements;
      }
      elements += graph_.at(chunk.left).elements();
      lefts.push_back(chunk.left);
      rights.push_back(chunk.right);
    }
    graph_.storages[index(joined)].bytes = bf16_bytes * elements;
    return {place, view_of_all(lefts, 1, place), view_of_all(rights, 0, place)};
  }

  ValueId view_of_all(const std::vector<ValueId>& parts, std::int32_t axis, std::size_t place) {
    Value all = graph_.at(parts.front());
    for (const ValueId part : std::span(parts).subspan(1))
      all.sizes[index(axis)] += graph_.at(part).sizes[index(axis)];
    const auto result = static_cast<ValueId>(graph_.values.size());
    graph_.values.push_back(std::move(all));
    after_.emplace(place,
                   Node{.op = find_operator("aten::cat"),
                        .arguments = {{.values = parts, .list = true}, Argument::number(axis)},
                        .results = {result}});
    return result;
  }

  Graph& graph_;
  std::vector<std::int32_t> makers_;
  std::vector<Lifetime> lives_;
  std::vector<int> reads_;                  // by value
  std::multimap<std::size_t, Node> after_;  // new nodes, by the place that they follow
};

bool writes_bf16(const Graph& graph, const Node& node) {
  return (node.op == write_product_operator() || node.op == add_rows_operator()) &&
         graph.at(operands_of(node).front()).dtype == at::kBFloat16;
}

}  // namespace

void write_gradients(Graph& graph, bool is_only_pass) {
  GradientRewriter rewriter(graph);
  for (const auto& [element, places] : gradient_writers(graph)) {
    for (const std::size_t place : places)
      rewriter.slice_table(place);
    if (is_only_pass) rewriter.round_product(places);
  }
  rewriter.finish();
}

std::vector<at::ScalarType> narrow_gradients(Graph& graph, std::span<const std::int64_t> cuts) {
  const auto writers = gradient_writers(graph);
  std::vector<at::ScalarType> types(cuts.size() - 1, at::kFloat);
  for (std::size_t bucket = 0; bucket < types.size(); ++bucket) {
    const std::ranges::subrange inside(writers.lower_bound(cuts[bucket]),
                                       writers.lower_bound(cuts[bucket + 1]));
    // cuBLAS chooses kernels by alignment, so a product must lie as one that libtorch allocates.
    const auto can_be_narrow = [&](const auto& gradient) {
      const auto& [element, places] = gradient;
      return places.size() == 1 && writes_bf16(graph, graph.nodes[places.front()]) &&
             bf16_bytes * (element - cuts[bucket]) % gpu_alignment == 0;
    };
    if (inside.empty() || !std::ranges::all_of(inside, can_be_narrow)) continue;
    types[bucket] = at::kBFloat16;
    for (const auto& [element, places] : inside) {
      Node& writer = graph.nodes[places.front()];
      const ValueId wide = writer.adds_to.front();
      writer.adds_to = {graph.add_value(graph.at(wide).sizes, at::kBFloat16)};
      writer.arguments.back().values = writer.adds_to;
      graph.storages.back() = graph.storage_of(wide);
      graph.storages.back().bytes /= 2;
    }
  }
  return types;
}

}  // namespace teson::graph::gpu

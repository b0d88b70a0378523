// Shows the graphs and kernels that GPUs would run to checks that need no GPU.
//   teson_gpu_graphs nodes [PASS]     each operator call as a line of JSON, without that pass
//   teson_gpu_graphs sm_90|gfx942     compiles all fused kernels, and prints the compiler's log
// A configuration and the folder of its exported Python model may follow, as the only model.

#include <map>
#include <string>
#include <vector>

#include <ATen/ATen.h>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/worker/captured_llama.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/graph/calls.h"
#include "teson/graph/capture.h"
#include "teson/graph/gpu/region_kernels.h"
#include "teson/graph/passes.h"
#include "teson/train/gpu/array_kernels.h"

namespace teson {
namespace {

using graph::Graph;
using nlohmann::json;
using Graphs = std::map<std::string, Graph>;

// The layers that a C++ module is likely to have, and that the built-in model lacks.
Result<Graph> module_graph(at::ScalarType dtype) {
  std::vector<graph::Parameter> parameters;
  const auto add = [&](at::IntArrayRef sizes) {
    const auto number = std::ssize(parameters);
    parameters.push_back(
        {std::to_string(number), at::ones(sizes, dtype).requires_grad_(), 4096 * number});
    return parameters.back().tensor;
  };
  const at::Tensor table = add({50, 32}), weight = add({32}), bias = add({32});
  const at::Tensor matrix = add({32, 32}), filter = add({32, 1, 3}),
                   running = at::ones({32}, dtype);
  const auto loss = [&](const at::Tensor& tokens) {
    at::Tensor x = at::layer_norm(at::embedding(table, tokens), {32}, weight, bias);
    x = at::rms_norm(at::layer_norm(at::gelu(at::linear(x, matrix, bias)), {32}), {32}, weight);
    const at::Tensor heads = x.view({2, 8, 4, 8}).transpose(1, 2);
    x = at::scaled_dot_product_attention(heads, heads, heads, {}, 0, true)
            .transpose(1, 2)
            .flatten(2);
    x = at::dropout(x.matmul(x.mT()).softmax(-1).matmul(x).relu(), 0.1, true).mT();
    x = at::group_norm(at::conv1d(x, filter, bias, 1, 1, 1, 32), 4, weight, bias);
    x = at::batch_norm(x, weight, bias, {}, {}, /*training=*/true, 0.1, 1e-5, true);
    x = at::batch_norm(x, weight, bias, running, running, /*training=*/false, 0.1, 1e-5, true);
    x = at::instance_norm(x, weight, bias, {}, {}, true, 0.1, 1e-5, true).mT().tanh();
    const at::Tensor logits = at::linear(x, table).flatten(0, 1).to(at::kFloat);
    return at::cross_entropy_loss(logits, tokens.flatten()) +
           at::mse_loss(logits, logits.sigmoid());
  };
  TESON_TRY(Graph graph, graph::capture(parameters, at::zeros({2, 8}, at::kLong), loss, true));
  graph.target = graph::Target::gpu;
  return graph;
}

// Result types do not depend on a model's size, but registers do.
Result<Graphs> built_in_graphs(bool with_large) {
  const std::string bf16 = "train.compute = 'bf16'\nbatch.sequence_length = 8192\n";
  std::map<std::string, std::string> jobs = {
      {"packed, with QK norm", bf16 + "batch.sequences = 1\ndata.document_masking = true\n"
                                      "model = {query_key_norm = true, vocabulary = 1001}"},
      {"fp32, with biases", "train.compute = 'fp32'\nmodel.attention_bias = true"}};
  for (const std::string preset : {"llama3-8b", "llama3.1-405b"}) {
    if (!with_large) break;
    jobs[preset] = fmt::format(
        "{}batch.sequences = 2\nmodel = {{preset = '{}', layers = 2, vocabulary = 128256}}", bf16,
        preset);
  }
  Graphs graphs;
  TESON_TRY(graphs["a module in fp32"], module_graph(at::kFloat));
  TESON_TRY(graphs["a module in bf16"], module_graph(at::kBFloat16));
  for (const auto& [name, text] : jobs) {
    TESON_TRY(const job::Config config, job::parse_config(text, name));
    TESON_TRY(auto llama, apps::capture_llama(config, graph::Target::gpu, /*training=*/true));
    graphs[name] = std::move(llama.graph);
  }
  return graphs;
}

json tensor_json(const Graph& graph, graph::ValueId id) {
  if (id == graph::no_value) return nullptr;
  const graph::Value& value = graph.at(id);
  return {{"sizes", value.sizes},

          {"dtype", c10::getDtypeNames(value.dtype).first}};
}

// NOLINTNEXTLINE(misc-no-recursion): for lists
json constant_json(const c10::IValue& value) {
  if (value.isTensor())
    return value.toTensor().defined() ? constant_json(value.toTensor().item()) : json();
  if (value.isBool()) return value.toBool();
  if (value.isInt()) return value.toInt();
  if (value.isDouble()) return {{"float", fmt::format("{}", value.toDouble())}};
  if (value.isString()) return value.toStringRef();
  if (value.isDevice()) return "cuda";
  if (!value.isList()) return nullptr;
  json list = json::array();
  for (const c10::IValue& element : value.toListRef())
    list.push_back(constant_json(element));
  return list;
}

void print_nodes(const std::string& name, const Graph& graph) {
  for (const graph::Node& node : graph.nodes) {
    if (!node.op || !graph::computes(graph, node)) continue;
    json arguments = json::array(), results = json::array();
    for (const graph::Argument& argument : node.arguments) {
      json tensors = json::array();
      for (const graph::ValueId value : argument.values)
        tensors.push_back(tensor_json(graph, value));
      arguments.push_back(argument.is_constant() ? constant_json(argument.constant)
                          : argument.list        ? tensors
                                                 : tensors[0]);
    }
    for (const graph::ValueId result : node.results)
      results.push_back(tensor_json(graph, result));
    const json line{
        {"graph", name}, {"operator", node.name()}, {"arguments", arguments}, {"results", results}};
    fmt::print("{}\n", line.dump());
  }
}

Result<void> print_compiled(const std::string& architecture, const std::string& name,
                            std::string_view source) {
  TESON_TRY(const auto compiled, cuda::compile_for(architecture, source));
  fmt::print("== {}\n{}\n", name, compiled.log);
  return {};
}

Result<void> run(const std::vector<std::string>& words) {
  const bool prints_nodes = words.at(0) == "nodes";
  Graphs graphs;
  if (words.size() == 3) {
    TESON_TRY(const job::Config config, job::load_config(words[1]));
    TESON_TRY(auto exported, engine::capture_exported(config, words[2], /*training=*/true));
    graphs[words[2]] = std::move(exported.graph);
  } else {
    TESON_TRY(graphs, built_in_graphs(/*with_large=*/!prints_nodes));
  }
  if (!prints_nodes)
    TESON_TRY_VOID(print_compiled(words[0], "arrays", train::array_kernels_source));
  for (const auto& [name, captured] : graphs) {
    for (const bool fused : {true, false}) {
      Graph graph = captured;
      std::vector<std::string> without = engine::passes_left_out({.fused_kernels = fused});
      if (words.size() == 2) without.push_back(words[1]);
      TESON_TRY_VOID(graph::run_passes(graph, without));
      if (prints_nodes) {
        print_nodes(name, graph);
      } else if (fused) {
        TESON_TRY_VOID(print_compiled(words[0], name, graph::gpu::RegionKernels::source(graph)));
      }
    }
  }
  return {};
}

}  // namespace
}  // namespace teson

int main(int argc, char** argv) {
  const auto done = teson::run({argv + 1, argv + argc});
  if (!done) fmt::print(stderr, "{}\n", done.error().message);
  return done ? 0 : 1;
}

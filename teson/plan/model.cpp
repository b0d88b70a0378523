#include "teson/plan/model.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <ranges>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "teson/base/module_name.h"
#include "teson/console/terminal_text.h"
#include "teson/plan/buckets.h"
#include "teson/plan/flops.h"
#include "teson/plan/memory.h"
#include "teson/plan/model_split.h"

namespace teson::plan {
namespace {

// The parameters of teson/model/llama.cpp.
job::ParameterTable llama_rows(const job::ModelShape& shape) {
  const std::int64_t hidden = shape.dimension, head = shape.head_size();
  job::ParameterTable rows;
  const auto add = [&](const std::string& module, std::vector<std::int64_t> sizes,
                       bool has_bias = false) {
    const std::int64_t outputs = sizes.front();
    rows.push_back({module + ".weight", std::move(sizes)});
    if (has_bias) rows.push_back({module + ".bias", {outputs}});
  };
  add("model.embed_tokens", {shape.vocabulary, hidden});
  for (std::int64_t layer = 0; layer < shape.layers; ++layer) {
    const std::string block = "model.layers." + std::to_string(layer);
    add(block + ".self_attn.q_proj", {shape.heads * head, hidden}, shape.attention_bias);
    add(block + ".self_attn.k_proj", {shape.kv_heads * head, hidden}, shape.attention_bias);
    add(block + ".self_attn.v_proj", {shape.kv_heads * head, hidden}, shape.attention_bias);
    add(block + ".self_attn.o_proj", {hidden, shape.heads * head});
    if (shape.query_key_norm) {
      add(block + ".self_attn.q_norm", {head});
      add(block + ".self_attn.k_norm", {head});
    }
    add(block + ".mlp.gate_proj", {shape.feed_forward, hidden});
    add(block + ".mlp.up_proj", {shape.feed_forward, hidden});
    add(block + ".mlp.down_proj", {hidden, shape.feed_forward});
    add(block + ".input_layernorm", {hidden});
    add(block + ".post_attention_layernorm", {hidden});
  }
  add("model.norm", {hidden});
  if (!shape.tied_head) add("lm_head", {shape.vocabulary, hidden});
  return rows;
}

// Takes the model for a transformer: an embedding first, and matrices that each token meets once.
void guess_transformer(const PythonModel& table, Model& model) {
  const job::Parameter& first = table.rows.front();
  if (first.shape.size() == 2) {
    model.vocabulary = first.shape[0];
    model.dimension = first.shape[1];
    model.tied_head = std::ranges::count(table.rows, first.shape, &job::Parameter::shape) == 1;
  }
  std::map<std::string_view, std::int64_t> widths;
  for (const job::Parameter& row : table.rows) {
    const std::size_t rank = row.shape.size();
    if (rank < 2 || row.shape == first.shape) continue;
    const std::int64_t width = (row.shape[rank - 1] + row.shape[rank - 2]) *
                               std::max<std::int64_t>(row.experts_per_token, 1);
    model.all_widths += width;
    model.block_width = std::max(model.block_width, widths[block_of(row.name)] += width);
  }
  model.blocks = std::ssize(widths);
}

// The cuts that would result if the parameters that stay with their owners were taken out.
std::vector<std::int64_t> travelling_cuts(const Model& model, const job::ClusterSection& cluster,
                                          bool frozen) {
  std::vector<std::int64_t> cuts = bucket_cuts(model, cluster.buckets, cluster.bucket_mb, frozen);
  for (const job::Parameter& each : std::views::reverse(model.parameters)) {
    if (!each.stays_with_owner || each.is_frozen() != frozen) continue;
    for (auto cut = cuts.erase(std::ranges::lower_bound(cuts, each.offset)); cut != cuts.end();
         ++cut)
      *cut -= each.elements;
  }
  return cuts;
}

}  // namespace

Buckets Buckets::between(const std::vector<std::int64_t>& cuts, bool reads_first_again) {
  Buckets buckets;
  for (std::size_t i = 1; i < cuts.size(); ++i)
    buckets.parameters.push_back(cuts[i] - cuts[i - 1]);
  if (buckets.parameters.size() < 2) return buckets;
  // All come forward and backward, but the last one stays in between.
  buckets.fetched = 2 * (cuts.back() - buckets.first()) - buckets.parameters.back() +
                    (reads_first_again ? buckets.first() : 0);
  return buckets;
}

std::int64_t Buckets::largest() const {
  return parameters.empty() ? 0 : std::ranges::max(parameters);
}

std::int64_t Buckets::total() const {
  return std::reduce(parameters.begin(), parameters.end());
}

std::int64_t active_elements(const job::Parameter& parameter) {
  if (parameter.experts_per_token == 0) return parameter.elements;
  return parameter.elements / parameter.shape.front() * parameter.experts_per_token;
}

void Model::add(job::Parameter parameter) {
  active += active_elements(parameter);
  has_experts |= parameter.experts_per_token > 0;
  std::int64_t& end = parameter.is_frozen() ? frozen : trained;
  parameter.offset = std::exchange(end, end + parameter.elements);
  parameters.push_back(std::move(parameter));
}

std::vector<std::int64_t> bucket_cuts(const Model& model, const std::vector<std::string>& patterns,
                                      std::optional<double> bucket_mb, bool frozen) {
  auto entries = std::views::filter(
      model.parameters, [&](const job::Parameter& each) { return each.is_frozen() == frozen; });
  return cut_by_name(entries, frozen ? model.frozen : model.trained, patterns, bucket_mb);
}

std::string unmatched_buckets_warning(const Model& model,
                                      const std::vector<std::string>& patterns) {
  std::string text;
  for (const std::string& pattern : patterns) {
    const auto matches = [&](const job::Parameter& parameter) {
      return names_module(pattern, parameter.name);
    };
    if (std::ranges::any_of(model.parameters, matches)) continue;
    text += fmt::format(
        "warning: cluster.buckets: '{}' matches no module with parameters; correct or remove it\n",
        console::printable(pattern));
  }
  return text;
}

Model with_buckets(Model model, const job::ClusterSection& cluster) {
  for (job::Parameter& each : model.parameters)
    each.stays_with_owner = each.experts_per_token > 0 && cluster.moves_tokens();
  const auto cuts = travelling_cuts(model, cluster, /*frozen=*/false);
  // The first bucket stays if the head is there, and the backward pass looks up no table.
  model.buckets = Buckets::between(
      cuts, model.llama && !model.tied_head && cuts[1] > model.vocabulary * model.dimension);
  model.frozen_buckets = Buckets::between(travelling_cuts(model, cluster, /*frozen=*/true),
                                          /*reads_first_again=*/false);
  return model;
}

Model describe_llama(const job::Config& config, const job::ModelShape& shape) {
  Model model{.operations = operations_per_token(config, shape),
              .constant_bytes = 2 * master_bytes * config.batch.sequence_length * shape.head_size(),
              .vocabulary = shape.vocabulary,
              .dimension = shape.dimension,
              .tied_head = shape.tied_head,
              .block_width = 4 * shape.dimension + 3 * shape.feed_forward,
              .blocks = shape.layers,
              .llama = shape};
  model.all_widths = model.blocks * model.block_width;
  for (const job::Parameter& row : llama_rows(shape))
    model.add(row);
  return with_buckets(std::move(model), config.cluster);
}

Model describe_table(const job::Config& config, const PythonModel& table) {
  Model model{.has_hooks = table.has_hooks,
              .bf16_weights = table.bf16_weights,
              .runs_python = table.has_hooks || !table.reads_tokens};
  for (const job::Parameter& row : table.rows)
    model.add(row);
  if (table.reads_tokens) guess_transformer(table, model);

  const double tokens = static_cast<double>(config.batch.sequences) * config.batch.sequence_length;
  const double head = 2 * static_cast<double>(model.vocabulary * model.dimension);
  double forward = table.forward_flops / tokens, backward = table.backward_flops / tokens;
  if (forward == 0 && table.reads_tokens) {
    const auto all = static_cast<double>(model.trained + model.frozen);
    forward = 2 * static_cast<double>(model.active) - (model.tied_head ? 0 : head);
    backward = forward * (1 + static_cast<double>(model.trained) / all);
  }
  model.operations = {std::max(0.0, forward - head), std::min(forward, head), backward};
  return with_buckets(std::move(model), config.cluster);
}

}  // namespace teson::plan

#include "teson/plan/model.h"

#include <algorithm>
#include <functional>
#include <map>
#include <numeric>
#include <string_view>
#include <tuple>
#include <utility>

#include "teson/base/module_name.h"
#include "teson/plan/buckets.h"
#include "teson/plan/flops.h"
#include "teson/plan/memory.h"

namespace teson::plan {
namespace {

// The embedding, parts of blocks, the norm and the head, with small ones joined.
Buckets llama_buckets(const job::ModelShape& shape) {
  const std::int64_t all = job::parameter_count(shape);
  const std::int64_t table = shape.vocabulary * shape.dimension;
  const std::int64_t head = shape.tied_head ? 0 : table;
  const std::int64_t block = (all - table - head - shape.dimension) / shape.layers;
  const std::int64_t feed_forward = 3 * shape.dimension * shape.feed_forward;
  const std::int64_t norms = 2 * shape.dimension;
  std::vector<std::int64_t> modules{0, table}, parts;
  for (std::int64_t layer = 0; layer < shape.layers; ++layer) {
    modules.push_back(modules.back() + block);
    parts.insert(parts.end(), {modules.back() - norms - feed_forward, modules.back() - norms});
  }
  modules.push_back(all - head);
  if (head > 0) modules.push_back(all);
  const std::vector<std::int64_t> cuts =
      cut_buckets(modules, parts, parameters_in(default_bucket_mb).value());
  // The first bucket stays if the head is there, and the backward pass looks up no table.
  return Buckets::between(cuts, !shape.tied_head && cuts[1] > table);
}

std::int64_t elements_of(const ParameterTable::Row& row) {
  return std::accumulate(row.shape.begin(), row.shape.end(), std::int64_t{1}, std::multiplies());
}

// Returns the number of parameters of one kind, and their buckets.
std::pair<std::int64_t, Buckets> table_buckets(const job::Config& config,
                                               const ParameterTable& table, bool frozen) {
  struct Placed {
    std::string name;
    std::int64_t offset;
  };
  std::vector<Placed> placed;
  std::int64_t elements = 0;
  for (const ParameterTable::Row& row : table.rows) {
    if (row.frozen != frozen) continue;
    placed.push_back({row.name, elements});
    elements += elements_of(row);
  }
  return {elements, Buckets::between(cut_by_name(placed, elements, config.cluster.buckets,
                                                 config.cluster.bucket_mb),
                                     /*reads_first_again=*/false)};
}

// Takes the model for a transformer: an embedding first, and matrices that each token meets once.
void guess_transformer(const ParameterTable& table, Model& model) {
  const ParameterTable::Row& first = table.rows.front();
  if (first.shape.size() == 2) {
    model.vocabulary = first.shape[0];
    model.dimension = first.shape[1];
    model.tied_head = std::ranges::count(table.rows, first.shape, &ParameterTable::Row::shape) == 1;
  }
  std::map<std::string_view, std::int64_t> widths;
  for (const ParameterTable::Row& row : table.rows) {
    const std::size_t rank = row.shape.size();
    if (rank < 2 || row.shape == first.shape) continue;
    const std::int64_t width = row.shape[rank - 1] + row.shape[rank - 2];
    model.all_widths += width;
    model.block_width = std::max(model.block_width, widths[block_of(row.name)] += width);
  }
  model.blocks = std::ssize(widths);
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

Model describe_llama(const job::Config& config, const job::ModelShape& shape) {
  return {.trained = job::parameter_count(shape),
          .buckets = llama_buckets(shape),
          .operations = operations_per_token(config, shape),
          .constant_bytes = 2 * master_bytes * shape.context_length * shape.head_size(),
          .vocabulary = shape.vocabulary,
          .dimension = shape.dimension,
          .tied_head = shape.tied_head,
          .block_width = 4 * shape.dimension + 3 * shape.feed_forward,
          .llama = shape};
}

Model describe_table(const job::Config& config, const ParameterTable& table) {
  Model model{.has_hooks = table.has_hooks, .runs_python = table.has_hooks || !table.reads_tokens};
  std::tie(model.trained, model.buckets) = table_buckets(config, table, /*frozen=*/false);
  std::tie(model.frozen, model.frozen_buckets) = table_buckets(config, table, /*frozen=*/true);
  if (table.reads_tokens) guess_transformer(table, model);

  const double tokens = static_cast<double>(config.batch.sequences) * config.batch.sequence_length;
  const double head = 2 * static_cast<double>(model.vocabulary * model.dimension);
  double forward = table.forward_flops / tokens, backward = table.backward_flops / tokens;
  if (forward == 0 && table.reads_tokens) {
    const auto all = static_cast<double>(model.trained + model.frozen);
    forward = 2 * all - (model.tied_head ? 0 : head);
    backward = forward * (1 + static_cast<double>(model.trained) / all);
  }
  model.operations = {std::max(0.0, forward - head), std::min(forward, head), backward};
  return model;
}

}  // namespace teson::plan

#include "teson/job/model_kind.h"

#include <algorithm>
#include <array>
#include <cstddef>

#include <fmt/format.h>

namespace teson::job {
namespace {

// In the order of ModelKind, which is also that of the table's columns. A script has none.
constexpr std::array kind_names = {"the built-in model", "a C++ module", "a compiled Python model",
                                   "the hooks route"};

enum class Support : std::uint8_t {
  no,
  yes,
  graph,       // only with train.engine = "graph"
  not_eager,   // or with "debug"
  base_model,  // with train.init_from, which transformers then builds instead
};

struct FeatureRow {
  Feature feature;
  std::string_view name;
  std::array<Support, kind_names.size()> kinds;
  std::string_view remedy = "use a model.module in Python, or the built-in model";
  std::string_view cause = "{kind} does not support {name}";
};

const FeatureRow& row_of(Feature feature) {
  using enum Feature;
  using enum Support;
  constexpr auto use_python = "set train.init_from, or a model.module in Python";
  // clang-format off
  static constexpr FeatureRow table[] = {
      {sharded_gradients, "ZeRO-2 and ZeRO-3",             {graph, graph, yes, yes}},
      {model_parallelism, "model parallelism",             {graph, graph, graph, no},
       R"(set train.route = "auto" or "compiler")"},
      {overlap,           "overlapped all-reduce",         {graph, graph, graph, yes}},
      {full_recompute,    "full activation checkpointing", {not_eager, not_eager, yes, yes}},
      {conversations,     "SFT and document masking",      {yes, no, yes, yes}},
      {lora,              "LoRA",                          {base_model, no, yes, yes},
       use_python},
      {python_functions,  "a loss or batches from Python", {base_model, no, yes, yes},
       use_python},
      {generation,        "export and generation",         {yes, no, yes, yes}},
      {memory_check,      "a memory check before the run", {yes, no, yes, yes}},
      {plan_command,      "teson plan",                    {yes, no, yes, yes}},
      {graph_command,     "teson graph",                   {yes, no, no, no},
       "it shows only the built-in model"},
      {debugging,         "--debug",                       {no, no, yes, yes},
       "use --debug-graph", "{name} is for Python models, and this is {kind}"},
  };
  // clang-format on
  return *std::ranges::find(table, feature, &FeatureRow::feature);
}

std::size_t column_of(const Config& config) {
  return static_cast<std::size_t>(model_kind(config));
}

}  // namespace

ModelKind model_kind(const Config& config) {
  if (is_script(config)) return ModelKind::script;
  if (config.model.module.empty()) return ModelKind::built_in;
  if (!is_python_model(config)) return ModelKind::cpp_module;
  return config.train.route == Route::hooks ? ModelKind::python_hooks : ModelKind::python_compiled;
}

std::string_view to_string(Feature feature) {
  return row_of(feature).name;
}

bool supports(const Config& config, Feature feature) {
  if (is_script(config)) return feature == Feature::overlap;
  const Support support = row_of(feature).kinds.at(column_of(config));
  const EngineKind engine = config.train.engine.value_or(EngineKind::graph);
  return support == Support::yes || (support == Support::graph && engine == EngineKind::graph) ||
         (support == Support::not_eager && engine != EngineKind::eager) ||
         (support == Support::base_model && !config.train.init_from.empty());
}

Result<void> require(const Config& config, Feature feature) {
  if (supports(config, feature)) return {};
  const FeatureRow& row = row_of(feature);
  if (is_script(config)) {
    return fail(ErrorKind::invalid,
                "a run of `teson {}` does not support {}, since its script owns the model",
                config.script.torchrun ? "torchrun" : "launch", row.name);
  }
  const Support support = row.kinds.at(column_of(config));
  if (support == Support::graph || support == Support::not_eager) {
    return fail(ErrorKind::invalid, R"(train.engine = "{}" does not support {}; set it to "graph")",
                to_string(config.train.engine.value_or(EngineKind::graph)), row.name);
  }
  const std::string cause = fmt::format(fmt::runtime(row.cause), fmt::arg("name", row.name),
                                        fmt::arg("kind", kind_names.at(column_of(config))));
  return fail(ErrorKind::invalid, "{}; {}", cause, row.remedy);
}

}  // namespace teson::job

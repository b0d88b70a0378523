#include "teson/plan/model_split.h"

#include <algorithm>
#include <limits>
#include <optional>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/contains.h"
#include "teson/base/module_name.h"
#include "teson/job/parameter_groups.h"

namespace teson::plan {
namespace {

bool is_in(const std::vector<std::string>& patterns, const job::Parameter& parameter) {
  return std::ranges::any_of(patterns,
                             [&](const auto& each) { return names_module(each, parameter.name); });
}

// Of an adapter's two matrices, the one that touches the split features is split with its layer.
std::optional<TensorSplit> split_of(const TensorPlan& plan, const job::Parameter& parameter,
                                    int degree) {
  const std::size_t rank = parameter.shape.size();
  const auto divides = [&](std::size_t dimension) {
    return parameter.shape[dimension] % degree == 0;
  };
  const auto has = [&](std::string_view part) { return contains(parameter.name, part); };
  std::optional<std::size_t> planned;
  if (rank == 1 || rank == 2) {
    if (is_in(plan.vocabulary_parallel, parameter)) {
      if (divides(0) && !has(".lora_")) planned = 0;
    } else if (is_in(plan.column_parallel, parameter)) {
      if (!has(".lora_A.")) planned = 0;
    } else if (is_in(plan.row_parallel, parameter) && rank == 2 && !has(".lora_B.")) {
      planned = 1;
    }
  }
  for (std::size_t dimension = 0; dimension < rank; ++dimension) {
    if (planned.value_or(dimension) == dimension && divides(dimension))
      return TensorSplit{static_cast<int>(dimension), planned.has_value()};
  }
  return std::nullopt;
}

Result<TensorPlan> plan_of(const job::ModelSection& model, const TensorPlan& own,
                           const job::ParameterTable& parameters) {
  if (model.column_parallel.empty() && model.row_parallel.empty()) {
    if (!own.column_parallel.empty() || !own.row_parallel.empty()) return own;
    return fail(ErrorKind::invalid,
                "cluster.tensor_parallel: this model has no plan of its own; name its layers in "
                "model.column_parallel and model.row_parallel");
  }
  for (const auto& [key, patterns] : {std::pair("model.column_parallel", &model.column_parallel),
                                      std::pair("model.row_parallel", &model.row_parallel)}) {
    for (const std::string& pattern : *patterns) {
      if (std::ranges::any_of(parameters,
                              [&](const auto& each) { return names_module(pattern, each.name); }))
        continue;
      return fail(ErrorKind::invalid, "{}: \"{}\" matches no module; one of the parameters is {}",
                  key, pattern, parameters[parameters.size() / 2].name);
    }
  }
  return TensorPlan{model.column_parallel, model.row_parallel, own.vocabulary_parallel};
}

// Returns where each run ends, for the runs with the least sum of squared costs.
std::vector<std::size_t> balanced_runs(const std::vector<double>& costs, std::size_t runs) {
  struct Best {
    double squares = std::numeric_limits<double>::infinity();
    std::size_t begin = 0;  // of the last run
  };
  std::vector best(runs + 1, std::vector<Best>(costs.size() + 1));
  best[0][0].squares = 0;
  for (std::size_t run = 1; run <= runs; ++run) {
    for (std::size_t end = run; end <= costs.size(); ++end) {
      double cost = 0;
      for (std::size_t begin = end; begin-- > 0;) {
        cost += costs[begin];
        // A tie goes to the later stage, which has fewer microbatches in flight.
        const double squares = best[run - 1][begin].squares + cost * cost;
        if (squares <= best[run][end].squares) best[run][end] = {squares, begin};
      }
    }
  }
  std::vector<std::size_t> ends(runs, costs.size());
  for (std::size_t run = runs - 1; run > 0; --run)
    ends[run - 1] = best[run + 1][ends[run]].begin;
  return ends;
}

}  // namespace

bool names_module(const std::string& pattern, std::string_view parameter) {
  for (std::size_t end = 0; (end = parameter.find('.', end)) != std::string_view::npos; ++end)
    if (job::fits(pattern, std::string(parameter.substr(0, end)))) return true;
  return false;
}

TensorPlan llama_tensor_plan() {
  return {.column_parallel = {"*.[qkv]_proj", "*.gate_proj", "*.up_proj"},
          .row_parallel = {"*.o_proj", "*.down_proj"},
          .vocabulary_parallel = {"model.embed_tokens", "lm_head"}};
}

Result<std::vector<TensorSplit>> split_tensors(const job::Config& config, const TensorPlan& own,
                                               const job::ParameterTable& parameters,
                                               std::int64_t heads) {
  const int degree = config.cluster.tensor_parallel;
  if (degree == 1) return std::vector<TensorSplit>(parameters.size());
  TESON_TRY(const TensorPlan plan, plan_of(config.model, own, parameters));
  std::vector<TensorSplit> splits;
  // Returns what stands in the way of a degree.
  const auto attempt = [&](int tried) -> std::string {
    splits.clear();
    if (heads % tried != 0) return fmt::format("the model's {} key/value heads", heads);
    for (const job::Parameter& parameter : parameters) {
      const auto split = split_of(plan, parameter, tried);
      if (!split)
        return fmt::format("{} of shape [{}]", parameter.name, fmt::join(parameter.shape, ", "));
      splits.push_back(*split);
    }
    return "";
  };
  const std::string obstacle = attempt(degree);
  if (obstacle.empty()) return splits;
  std::vector<int> fitting{1};
  for (int tried = 2; tried <= 64; ++tried)
    if (attempt(tried).empty()) fitting.push_back(tried);
  return fail(ErrorKind::invalid, "cluster.tensor_parallel = {} does not divide {}; {} fit", degree,
              obstacle, fmt::join(fitting, ", "));
}

Result<std::vector<int>> assign_stages(const job::ParameterTable& parameters, int stages) {
  if (stages == 1) return std::vector<int>(parameters.size());
  std::vector<double> costs;  // by block
  std::vector<std::size_t> blocks;
  std::string_view last;
  for (const job::Parameter& parameter : parameters) {
    if (const std::string_view block = block_of(parameter.name); !block.empty() && block != last) {
      last = block;
      costs.push_back(0);
    }
    blocks.push_back(std::max<std::size_t>(costs.size(), 1) - 1);
    if (!costs.empty()) costs.back() += static_cast<double>(parameter.elements);
  }
  if (std::ssize(costs) < stages) {
    return fail(ErrorKind::invalid,
                "cluster.pipeline_parallel: expected at most one stage for each of the "
                "model's {} blocks (the members of a ModuleList or Sequential), found {}",
                costs.size(), stages);
  }
  const std::vector<std::size_t> ends = balanced_runs(costs, static_cast<std::size_t>(stages));
  std::vector<int> assigned(blocks.size());
  std::ranges::transform(blocks, assigned.begin(), [&](std::size_t block) {
    return static_cast<int>(std::ranges::upper_bound(ends, block) - ends.begin());
  });
  return assigned;
}

}  // namespace teson::plan

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/job/config.h"
#include "teson/job/model_shape.h"
#include "teson/job/parameter_table.h"

namespace teson::plan {

/// Parameters of one kind, in the buckets in which they are gathered and reduced.
struct Buckets {
  std::vector<std::int64_t> parameters;  ///< of each; none if there are no parameters
  std::int64_t fetched = 0;  ///< by a pass after the first bucket, where weights are sharded

  /// Bucket i is elements [cuts[i], cuts[i + 1]). `reads_first_again`: in the backward pass.
  static Buckets between(const std::vector<std::int64_t>& cuts, bool reads_first_again);
  std::int64_t first() const { return parameters.empty() ? 0 : parameters.front(); }
  std::int64_t largest() const;
  std::int64_t total() const;
};

/// The FLOPs of one token: a multiplication and an addition for each weight that it meets, and for
/// each pair of positions under the causal mask.
struct Operations {
  double blocks = 0, head = 0;  ///< forward
  double backward = 0;

  double total() const { return blocks + head + backward; }
};

/// What the planner knows of a model, built in or from Python. Sizes are in elements.
struct Model {
  std::int64_t trained = 0, frozen = 0;
  std::int64_t active = 0;  ///< of both, those that a token uses: all but most experts
  bool has_experts = false;
  job::ParameterTable parameters;   ///< trained and frozen ones count their offsets separately
  Buckets buckets, frozen_buckets;  ///< without the experts that stay with their owners
  Operations operations;
  std::int64_t constant_bytes = 0;

  /// The token embedding, if the model is known to begin with one.
  std::int64_t vocabulary = 0, dimension = 0;
  bool tied_head = false;

  /// The inputs and outputs of a token's matmuls: in the widest block, and in all blocks. They are
  /// for estimates where there is no dry run. Both are 0 if nothing is known.
  std::int64_t block_width = 0, all_widths = 0;
  std::int64_t blocks = 0;

  std::optional<job::ModelShape> llama;  ///< of the built-in model, which has closed forms
  bool has_hooks = false;                ///< it runs eagerly in Python
  bool bf16_weights = false;             ///< hooks read the trained ones in bf16, and not in fp32
  bool runs_python = false;              ///< for the hooks, or to make batches

  /// Appends a parameter behind the others of its kind.
  void add(job::Parameter parameter);
};

/// Those that one token uses.
std::int64_t active_elements(const job::Parameter& parameter);

/// The cuts of the trained or the frozen parameters: see cut_by_name.
std::vector<std::int64_t> bucket_cuts(const Model& model, const std::vector<std::string>& patterns,
                                      std::optional<double> bucket_mb, bool frozen);
/// A line for each of the patterns that matches no module with parameters.
std::string unmatched_buckets_warning(const Model& model, const std::vector<std::string>& patterns);
/// The model with the buckets that `cluster` asks for.
Model with_buckets(Model model, const job::ClusterSection& cluster);

/// The built-in model.
Model describe_llama(const job::Config& config, const job::ModelShape& shape);

/// What looking at a Python model has shown.
struct PythonModel {
  job::ParameterTable rows;
  bool has_hooks = false;
  bool bf16_weights = false;
  bool reads_tokens = false;  ///< its batches are batch.sequences × batch.sequence_length tokens
  double forward_flops = 0, backward_flops = 0;  ///< of a microbatch; 0 if they are not known
};

Model describe_table(const job::Config& config, const PythonModel& table);

}  // namespace teson::plan

#include "teson/plan/flops.h"

#include "teson/job/model_kind.h"
#include "teson/plan/device.h"

namespace teson::plan {
namespace {

double peak_tflops(std::string_view description, job::Compute compute) {
  const Device* device = find_product(description);
  if (device == nullptr) return 0;
  return (compute == job::Compute::bf16 ? device->bf16_operations : device->fp32_operations) / 1e12;
}

double flops_per_token(const job::Config& config, std::int64_t parameters) {
  auto shape = job::model_shape(config);
  if (!shape || !job::is_built_in(config)) return 0;
  // The tokenizer decides the size of the vocabulary, which shows in the number of parameters.
  const std::int64_t per_word = shape->dimension * (shape->tied_head ? 1 : 2);
  shape->vocabulary += (parameters - job::parameter_count(*shape)) / per_word;
  return operations_per_token(config, *shape).total();
}

}  // namespace

Operations operations_per_token(const job::Config& config, const job::ModelShape& shape) {
  const auto table = shape.vocabulary * shape.dimension;
  const auto in_blocks = job::parameter_count(shape) - (shape.tied_head ? 1 : 2) * table;
  const auto width = shape.layers * shape.heads * shape.head_size();
  // Queries with keys, and their weights with values; causal, so half of all pairs.
  const auto pairs = width * config.batch.sequence_length;
  const double blocks = 2.0 * static_cast<double>(in_blocks + pairs);
  const double head = 2.0 * static_cast<double>(table);
  return {blocks, head, 2 * (blocks + head)};
}

Utilization::Utilization(const job::Config& config, std::int64_t parameters,
                         std::string_view device)
    : tflop_per_token_and_worker_(
          1e-12 * config.train.flops_per_token.value_or(flops_per_token(config, parameters)) /
          config.cluster.workers()),
      peak_tflops_(config.train.peak_tflops.value_or(peak_tflops(device, config.train.compute))) {}

}  // namespace teson::plan

#include <algorithm>

#include <fmt/format.h>

#include "teson/controller/resolve/internal/steps.h"
#include "teson/job/recompute.h"
#include "teson/plan/plan.h"

namespace teson::controller {

// With cluster.buckets, the weights can be there twice and the gradient whole.
bool fits_gpu_by_far(job::Config config, const plan::Model& model, double capacity) {
  if (model.block_width == 0) return false;
  const std::int64_t buckets =
      config.cluster.buckets.empty() ? 0 : 12 * (model.trained + model.frozen);
  config.train.recompute = config.train.recompute.value_or(job::Recompute::selective);
  plan::PassMemoryCache estimates(model, {});
  const auto memory = plan::gpu_memory_of(config, plan::placement_of(config), estimates, capacity);
  return memory.has_room_for(memory.recovery_peak + memory.device.activations +
                             2 * memory.evaluation + buckets);
}

Result<std::string> fit_gpu_memory(job::Config& config, const DescribedModel& described,
                                   const GpuCheck& check) {
  const plan::Model& model = described.model;
  const auto known = config.train.memory_budget ? config.train.memory_budget : check.capacity;
  const auto gpus =
      std::ranges::minmax(plan::devices().subspan(1), {}, &plan::Device::capacity_bytes);
  const double least = known.value_or(gpus.min.capacity_bytes);
  const bool is_clear = fits_gpu_by_far(config, model, least);
  plan::PassMemoryCache passes(model, is_clear ? plan::DryRun() : described.dry_run);
  auto memory = plan::gpu_memory_of(config, plan::placement_of(config), passes, least);
  memory.capacity = known.value_or(gpus.max.capacity_bytes);
  std::string notes = is_clear ? "" : plan::estimate_note(passes.of(config).source);
  if (!memory.fits()) {
    auto layout = plan::find_layout(config, passes, least, check.is_resumed);
    if (!layout && !known)
      layout = plan::find_layout(config, passes, memory.capacity, check.is_resumed);
    const char* limit = config.train.memory_budget ? "train.memory_budget"
                        : known                    ? "this node's GPUs"
                                                   : "any known GPU";
    return fail(
        ErrorKind::invalid,
        "the job does not fit {}. {}{}{}{}To start anyway, set a larger train.memory_budget", limit,
        plan::to_text(memory), plan::to_text(memory.device), notes, plan::to_text(layout));
  }
  if (!config.train.recompute && memory.recompute != job::Recompute::selective) {
    const std::string chosen = job::is_partial(memory.recompute)
                                   ? std::to_string(job::recomputed_blocks(memory.recompute))
                                   : "\"full\"";
    notes +=
        fmt::format("train.recompute = {}, since \"selective\" does not fit {:.2f} GB{}\n", chosen,
                    1e-9 * least, known ? "" : "; for larger GPUs, set train.memory_budget");
  }
  if (memory.host_sums > 0) {
    notes += fmt::format(
        "a worker needs up to {:.2f} GB of host memory, since its GPU lacks room for {:.2f} GB of "
        "gradient sums (docs/guides/memory.md)\n",
        1e-9 * static_cast<double>(memory.host_peak()),
        1e-9 * static_cast<double>(memory.host_sums));
  }
  config.train.recompute = memory.recompute;
  return notes + plan::evaluation_warning(memory);
}

}  // namespace teson::controller

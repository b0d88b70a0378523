#include "teson/cluster/gpu_preflight.h"

#include <algorithm>
#include <charconv>
#include <chrono>
#include <sstream>
#include <vector>

#include <fmt/format.h>

#include "teson/base/world.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/programs.h"
#include "teson/job/model_kind.h"
#include "teson/plan/plan.h"

namespace teson::cluster {
namespace {

constexpr Duration dry_run_max = std::chrono::minutes(5);

}  // namespace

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

Result<std::string> dry_run_in_worker(const job::Config& config) {
  TESON_TRY(const auto command, worker_command({"dry-run", job::to_toml(config)}));
  return output_of(command, "", now() + dry_run_max);
}

Result<std::string> dry_run_exported(const job::Config& config,
                                     const std::filesystem::path& folder) {
  TESON_TRY(const auto command, worker_command({"dry-run", job::to_toml(config), folder.string()}));
  return output_of(command, "", now() + dry_run_max);
}

std::optional<double> gpu_bytes_per_worker(std::string_view devices, int workers) {
  std::vector<double> sizes;
  std::istringstream lines{std::string(devices)};
  for (std::string line; std::getline(lines, line);) {
    if (!line.starts_with(fmt::format("GPU {}: ", sizes.size()))) continue;
    const std::size_t comma = line.rfind(", ");
    double gibibytes = 0;
    if (comma != std::string::npos && line.ends_with(" GiB"))
      std::from_chars(line.data() + comma + 2, line.data() + line.size(), gibibytes);
    if (gibibytes <= 0) return std::nullopt;
    sizes.push_back(gibibytes * (1 << 30));
  }
  if (sizes.empty()) return std::nullopt;
  const int gpus = std::min(workers, static_cast<int>(sizes.size()));
  const int sharing = (workers + gpus - 1) / gpus;
  return *std::min_element(sizes.begin(), sizes.begin() + gpus) / sharing;
}

Result<std::string> fit_gpu_memory(job::Config& config, const GpuCheck& check) {
  if (!job::is_built_in(config)) return "";
  TESON_TRY(const auto shape, job::model_shape(config, check.vocabulary));
  return fit_gpu_memory(config, plan::describe_llama(config, shape), check);
}

Result<std::string> fit_gpu_memory(job::Config& config, const plan::Model& model,
                                   const GpuCheck& check) {
  const auto known = config.train.memory_budget ? config.train.memory_budget : check.capacity;
  const auto gpus =
      std::ranges::minmax(plan::devices().subspan(1), {}, &plan::Device::capacity_bytes);
  const double least = known.value_or(gpus.min.capacity_bytes);
  const bool is_clear = fits_gpu_by_far(config, model, least);
  plan::PassMemoryCache passes(model, is_clear ? plan::DryRun() : check.dry_run);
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
        fmt::format(
            "the job does not fit {}. {}{}{}{}To start anyway, set a larger train.memory_budget",
            limit, plan::to_text(memory), plan::to_text(memory.device), notes,
            plan::to_text(layout)));
  }
  if (!config.train.recompute && memory.recompute == job::Recompute::full) {
    notes +=
        fmt::format("train.recompute = \"full\", since \"selective\" does not fit {:.2f} GB{}\n",
                    1e-9 * least, known ? "" : "; for larger GPUs, set train.memory_budget");
  }
  config.train.recompute = memory.recompute;
  return notes + plan::evaluation_warning(memory);
}

}  // namespace teson::cluster

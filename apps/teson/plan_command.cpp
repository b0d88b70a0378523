#include <algorithm>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/hosts/local_gpus.h"
#include "teson/job/model_kind.h"
#include "teson/plan/plan.h"

namespace teson::apps {
namespace {

struct PlanArguments {
  std::string file;
  std::vector<std::string> overrides;
  std::string device;
  std::optional<double> link;
  int nodes = 1;
  bool json = false;
};

std::vector<std::string> device_names() {
  std::vector<std::string> names;
  for (const plan::Device& device : plan::devices())
    names.emplace_back(device.name);
  return names;
}

// What `teson train` would use on this machine.
Result<plan::Device> local_device(const job::Config& config) {
  const bool needs_gpu = config.train.device == job::DeviceKind::cuda;
  const std::string gpus = config.train.device != job::DeviceKind::cpu ? hosts::list_gpus() : "";
  if (hosts::count_gpus(gpus) > 0) {
    const plan::Device* const product = plan::find_product(gpus);
    if (product == nullptr || product->name.empty())
      console::tell_message("this GPU's speed is unknown, so times are an H100's", "warning");
    return plan::planned_gpu(product, hosts::gpu_bytes_per_worker(gpus, 1));
  }
  if (!needs_gpu) return plan::devices().front();
  return fail(ErrorKind::invalid,
              fmt::format("train.device = \"cuda\", and this machine has no GPU. Name the hardware "
                          "with --device: {}",
                          fmt::join(device_names(), ", ")));
}

Result<void> run_plan(const PlanArguments& arguments) {
  TESON_TRY(auto config, load_job(arguments.file, arguments.overrides));
  const auto named = std::ranges::find(plan::devices(), arguments.device, &plan::Device::name);
  TESON_TRY(const auto device, arguments.device.empty() ? local_device(config) : *named);
  config.train.device = device.is_gpu() ? job::DeviceKind::cuda : job::DeviceKind::cpu;
  if (arguments.link) config.cluster.link_gbps = arguments.link;
  TESON_TRY(const auto resolved, controller::resolve_job(config, {controller::Purpose::plan}));
  if (const auto& error = resolved->base_model_error)
    console::tell_message("this plans [model], not train.init_from: " + error->message, "warning");
  const plan::Plan made =
      plan::make_plan(resolved->config, {resolved->model->model, resolved->model->dry_run}, device,
                      arguments.nodes, resolved->is_resumed);
  fmt::print("{}", arguments.json ? plan::to_json(made) : plan::to_text(made));
  return {};
}

}  // namespace

void add_plan(Commands& commands) {
  auto [command, arguments] = commands.add(
      "plan", "Estimate memory per worker, network traffic and step time for each sharding mode",
      run_plan);
  command->add_option("file", arguments->file, "TOML configuration")->required();
  add_overrides(*command, arguments->overrides);
  command
      ->add_option("--device", arguments->device,
                   "Hardware to estimate for; core is a CPU core. Default: this machine's")
      ->check(CLI::IsMember(device_names()));
  command
      ->add_option(
          "--link", arguments->link,
          "Inter-node bandwidth per worker in Gbit/s; default: cluster.link_gbps, else by --device")
      ->check(number_from(0.001, 1e6));
  command->add_option("--nodes", arguments->nodes, "Number of nodes; at least one per 8 GPUs")
      ->check(number_from(1, 1'000'000))
      ->capture_default_str();
  command->add_flag("--json", arguments->json, "Print one line of JSON, with sizes in bytes");
}

}  // namespace teson::apps

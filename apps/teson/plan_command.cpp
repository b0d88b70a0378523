#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/cluster/pretrained.h"
#include "teson/cluster/python_model.h"
#include "teson/cluster/python_plan.h"
#include "teson/cluster/resume.h"
#include "teson/console/output.h"
#include "teson/plan/plan.h"

namespace teson::apps {
namespace {

struct PlanArguments {
  std::string file;
  std::vector<std::string> overrides;
  std::string device = std::string(plan::devices().front().name);
  std::optional<double> link;
  int nodes = 1;
  bool json = false;
};

Result<plan::Plan> plan_job(job::Config config, const plan::Device& device, int nodes) {
  const auto before = cluster::resumed_config(config, /*start_anew=*/false);
  if (!job::is_python_model(config))
    return plan::make_plan(config, device, nodes, cluster::dry_run_in_worker, before.has_value());
  TESON_TRY_VOID(cluster::keep_python_choices(config, before));
  config.train.device = device.is_gpu() ? job::DeviceKind::cuda : job::DeviceKind::cpu;
  TESON_TRY(const auto python, cluster::plan_python_model(config));
  if (python.model.has_hooks && config.train.route) config.train.route = job::Route::hooks;
  if (python.recomputes && !config.train.recompute) config.train.recompute = job::Recompute::full;
  return plan::make_plan(config, {python.model, python.dry_run}, device, nodes, before.has_value());
}

int run(const PlanArguments& arguments) {
  auto config = load_job(arguments.file, arguments.overrides);
  if (!config) return report(config.error());
  // The base model may lie on the cluster, or be a run that is still to come.
  if (const auto found = cluster::find_pretrained(*config, cluster::Needs::shape); !found)
    console::tell_message("this plans [model], not train.init_from: " + found.error().message,
                          "warning");
  plan::Device device = *std::ranges::find(plan::devices(), arguments.device, &plan::Device::name);
  config->train.compute = job::choose_compute(config->train.compute, device.is_gpu());
  if (arguments.link) config->cluster.link_gbps = arguments.link;
  const auto made = plan_job(*config, device, arguments.nodes);
  if (!made) return report(made.error());
  fmt::print("{}", arguments.json ? plan::to_json(*made) : plan::to_text(*made));
  return ExitStatus::done;
}

}  // namespace

void add_plan(CLI::App& app, int& status) {
  auto arguments = std::make_shared<PlanArguments>();
  auto* command = app.add_subcommand(
      "plan", "Estimate memory per worker, network traffic and step time for each sharding mode");
  command->add_option("file", arguments->file, "TOML configuration")->required();
  add_overrides(*command, arguments->overrides);
  std::vector<std::string> names;
  for (const plan::Device& device : plan::devices())
    names.emplace_back(device.name);
  command->add_option("--device", arguments->device, "Hardware to estimate for; core is a CPU core")
      ->check(CLI::IsMember(names))
      ->capture_default_str();
  command
      ->add_option(
          "--link", arguments->link,
          "Inter-node bandwidth per worker in Gbit/s; default: cluster.link_gbps, else by --device")
      ->check(number_from(0.001, 1e6));
  command->add_option("--nodes", arguments->nodes, "Number of nodes; at least one per 8 GPUs")
      ->check(number_from(1, 1'000'000))
      ->capture_default_str();
  command->add_flag("--json", arguments->json, "Print one line of JSON, with sizes in bytes");
  command->callback([arguments, &status] { status = run(*arguments); });
}

}  // namespace teson::apps

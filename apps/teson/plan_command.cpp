#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/cluster/resolve/resolve.h"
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

Result<void> run(const PlanArguments& arguments) {
  TESON_TRY(auto config, load_job(arguments.file, arguments.overrides));
  plan::Device device = *std::ranges::find(plan::devices(), arguments.device, &plan::Device::name);
  config.train.device = device.is_gpu() ? job::DeviceKind::cuda : job::DeviceKind::cpu;
  if (arguments.link) config.cluster.link_gbps = arguments.link;
  TESON_TRY(const auto resolved, cluster::resolve_job(config, {cluster::Purpose::plan}));
  if (const auto& error = resolved->base_model_error)
    console::tell_message("this plans [model], not train.init_from: " + error->message, "warning");
  const plan::Plan made =
      plan::make_plan(resolved->config, {resolved->model->model, resolved->model->dry_run}, device,
                      arguments.nodes, resolved->is_resumed);
  fmt::print("{}", arguments.json ? plan::to_json(made) : plan::to_text(made));
  return {};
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
  command->callback([arguments, &status] { status = status_of(run(*arguments)); });
}

}  // namespace teson::apps

#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/cluster/pretrained.h"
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

int run(const PlanArguments& arguments) {
  auto config = load_job(arguments.file, arguments.overrides);
  if (!config) return report(config.error());
  // The base model may lie on the cluster, or be a run that is still to come.
  if (const auto found = cluster::find_pretrained(*config, cluster::Needs::shape); !found)
    fmt::print(stderr, "warning: this plans [model], not train.init_from: {}\n",
               found.error().message);
  plan::Device device = *std::ranges::find(plan::devices(), arguments.device, &plan::Device::name);
  config->train.compute =
      job::choose_compute(config->train.compute, device.name != plan::devices().front().name);
  if (arguments.link) device.link_bits = 1e9 * *arguments.link;
  const auto made = plan::make_plan(*config, device, arguments.nodes);
  if (!made) return report(made.error());
  fmt::print("{}", arguments.json ? plan::to_json(*made) : plan::to_text(*made));
  return ExitStatus::done;
}

}  // namespace

void add_plan(CLI::App& app, int& status) {
  auto arguments = std::make_shared<PlanArguments>();
  auto* command = app.add_subcommand(
      "plan",
      "Say what a job needs of its workers, without them: memory and who has it, what they send "
      "each other, and about how long a step takes");
  command->add_option("file", arguments->file, "A TOML file, as for teson train")->required();
  add_overrides(*command, arguments->overrides);
  std::vector<std::string> names;
  for (const plan::Device& device : plan::devices())
    names.emplace_back(device.name);
  command->add_option("--device", arguments->device, "What a worker computes with")
      ->check(CLI::IsMember(names))
      ->capture_default_str();
  command
      ->add_option("--link", arguments->link,
                   "Gbit/s between a worker and those of other machines; default: as usual for the "
                   "device")
      ->check(number_from(0.001, 1e6));
  command->add_option("--nodes", arguments->nodes, "How many machines the workers are on")
      ->check(number_from(1, 1'000'000))
      ->capture_default_str();
  command->add_flag("--json", arguments->json, "Print it as a line of JSON");
  command->callback([arguments, &status] { status = run(*arguments); });
}

}  // namespace teson::apps

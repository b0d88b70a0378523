#include <string_view>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/json.h"
#include "teson/console/terminal_text.h"
#include "teson/plan/plan.h"

namespace teson::plan {
namespace {

using Table = std::vector<std::vector<std::string>>;

std::vector<std::pair<std::string_view, std::int64_t>> holders(const Memory& memory) {
  return {{"weights", memory.weights},     {"gradients", memory.gradients},
          {"optimizer", memory.optimizer}, {"activations", memory.activations},
          {"buffers", memory.buffers},     {"program", memory.program}};
}

std::string gigabytes(std::int64_t bytes) {
  return fmt::format("{:.2f}", 1e-9 * static_cast<double>(bytes));
}

// A row a number, a column a plan.
Table table_of(const std::vector<WorkerPlan>& workers) {
  Table table;
  const auto add = [&](std::string name, auto cell) {
    std::vector<std::string> row{std::move(name)};
    for (const WorkerPlan& worker : workers)
      row.push_back(cell(worker));
    table.push_back(std::move(row));
  };
  add("shared in a replica",
      [](const WorkerPlan& worker) { return std::string(worker.placement.shared); });
  for (std::size_t i = 0; i < holders({}).size(); ++i) {
    add(fmt::format("{}, GB", holders({})[i].first),
        [i](const WorkerPlan& worker) { return gigabytes(holders(worker.memory)[i].second); });
  }
  add("recompute",
      [](const WorkerPlan& worker) { return std::string(job::to_string(worker.recompute)); });
  add("peak of a worker, GB",
      [](const WorkerPlan& worker) { return gigabytes(worker.memory.total()); });
  add("buckets", [](const WorkerPlan& worker) { return fmt::format("{}", worker.buckets); });
  add("sent by a worker, GB",
      [](const WorkerPlan& worker) { return gigabytes(worker.sent_bytes); });
  add("exposed communication, s", [](const WorkerPlan& worker) {
    return fmt::format("{:.2f}", worker.exposed_communication_s);
  });
  add("computing again, s",
      [](const WorkerPlan& worker) { return fmt::format("{:.2f}", worker.recompute_s); });
  add("step, s", [](const WorkerPlan& worker) { return fmt::format("{:.2f}", worker.step_s()); });
  return table;
}

nlohmann::ordered_json json_of(const WorkerPlan& worker) {
  nlohmann::ordered_json held_by;
  for (const auto& [name, bytes] : holders(worker.memory))
    held_by[std::string(name)] = bytes;
  return {{"shared", worker.placement.shared},
          {"peak_bytes_per_rank", worker.memory.total()},
          {"held_by", held_by},
          {"recompute", job::to_string(worker.recompute)},
          {"recompute_s", worker.recompute_s},
          {"buckets", worker.buckets},
          {"sent_bytes_per_rank", worker.sent_bytes},
          {"exposed_communication_s", worker.exposed_communication_s},
          {"step_s", worker.step_s()}};
}

}  // namespace

std::string to_text(const Memory& memory) {
  Table table;
  for (const auto& [name, bytes] : holders(memory))
    table.push_back({fmt::format("  {}", name), gigabytes(bytes) + " GB"});
  return console::format_table(table, 1);
}

std::string to_text(const Plan& plan) {
  const auto& cluster = plan.config.cluster;
  std::vector<WorkerPlan> workers{plan.worker};
  workers.insert(workers.end(), plan.others.begin(), plan.others.end());
  std::string text = fmt::format(
      "{} parameters, {} tokens a step\n{} replica{} of {}: {} workers on {}, {:g} Gbit/s "
      "each\n\n{}",
      fmt::group_digits(plan.parameters), fmt::group_digits(job::tokens_per_step(plan.config)),
      cluster.replicas, cluster.replicas == 1 ? "" : "s", cluster.shards,
      cluster.replicas * cluster.shards, plan.device.name, 1e-9 * plan.device.link_bits,
      console::format_table(table_of(workers), 1));
  if (!plan.others.empty()) text += "\nThe first column is this run.\n";
  if (!plan.device.trains)
    text +=
        fmt::format("\nOn {}, only \"update\" and \"nothing\" are supported.\n", plan.device.name);
  return text;
}

std::string to_json(const Plan& plan) {
  nlohmann::ordered_json json = {
      {"parameters", plan.parameters},
      {"replicas", plan.config.cluster.replicas},
      {"shards", plan.config.cluster.shards},
      {"tokens_per_step", job::tokens_per_step(plan.config)},
      {"device", plan.device.name},
      {"device_trains", plan.device.trains},
      {"plan_hash", fmt::format("{:016x}", job::plan_hash(plan.config))}};
  json.update(json_of(plan.worker));
  auto& others = json["others"] = nlohmann::ordered_json::array();
  for (const WorkerPlan& worker : plan.others)
    others.push_back(json_of(worker));
  return dump_json(json) + "\n";
}

}  // namespace teson::plan

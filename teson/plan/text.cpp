#include <algorithm>
#include <array>
#include <cmath>
#include <functional>
#include <string_view>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/base/append.h"
#include "teson/base/json.h"
#include "teson/console/terminal_text.h"
#include "teson/job/parallel_rules.h"
#include "teson/job/recompute.h"
#include "teson/plan/buckets.h"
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

std::string strategy_name(const Placement& placement) {
  if (placement.weights) return "ZeRO-3/FSDP";
  if (placement.gradients) return "ZeRO-2";
  return placement.update ? "ZeRO-1" : "DDP";
}

std::string recompute_text(job::Recompute recompute) {
  if (!job::is_partial(recompute)) return std::string(job::to_string(recompute));
  return fmt::format("{}-block", job::recomputed_blocks(recompute));
}

// Each is unset where it has no effect on a worker's collectives.
std::optional<double> bucket_mb(const WorkerPlan& worker, const job::Config& config) {
  if (!worker.bucket_cost || !config.cluster.buckets.empty()) return std::nullopt;
  return worker.sizes.bucket_mb.value_or(default_bucket_mb);
}
std::optional<double> prefetch_mb(const WorkerPlan& worker) {
  return worker.bucket_cost ? std::optional(worker.bucket_cost->window_mb) : std::nullopt;
}

std::string mebibytes(std::optional<double> mb) {
  return mb ? fmt::format("{:g}", std::ceil(10 * *mb) / 10) : "-";
}

bool fits_budget(const WorkerPlan& worker, double budget) {
  return static_cast<double>(worker.memory.total()) <= budget;
}

std::int64_t inter_node_bytes(const WorkerPlan& worker) {
  return worker.sent_bytes - worker.intra_node_bytes;
}

// A row a number, a column a plan.
Table table_of(const std::vector<WorkerPlan>& workers, const job::Config& config) {
  Table table;
  const auto add = [&](std::string name, auto cell) {
    std::vector<std::string> row{std::move(name)};
    for (const WorkerPlan& worker : workers)
      row.emplace_back(cell(worker));
    table.push_back(std::move(row));
  };
  const auto add_bytes = [&](const std::string& name, auto bytes) {
    add(name + ", GB", [&](const WorkerPlan& each) { return gigabytes(std::invoke(bytes, each)); });
  };
  const auto add_seconds = [&](const std::string& name, auto seconds) {
    add(name + ", s",
        [&](const WorkerPlan& each) { return fmt::format("{:.2f}", std::invoke(seconds, each)); });
  };
  const bool on_gpu = workers.front().gpu.has_value();
  add("sharding", [](const auto& worker) { return strategy_name(worker.placement); });
  add("cluster.share", [](const auto& worker) { return worker.placement.shared; });
  for (std::size_t i = 0; i < holders({}).size(); ++i) {
    const std::string name(holders({})[i].first);
    if (on_gpu && name == "program") continue;
    add_bytes(name, [i](const auto& worker) { return holders(worker.memory)[i].second; });
  }
  add("activation checkpointing", [](const auto& each) { return recompute_text(each.recompute); });
  add_bytes("peak per worker", [](const auto& worker) { return worker.memory.total(); });
  if (on_gpu) {
    add_bytes("peak in recovery", [](const auto& worker) { return worker.gpu->recovery_peak; });
    add("fits", [](const auto& worker) { return worker.gpu->fits() ? "yes" : "no"; });
    add_bytes("host memory", [](const auto& worker) { return worker.gpu->host_peak(); });
    add_bytes("of that gradient sums", [](const auto& worker) { return worker.gpu->host_sums; });
  } else if (const auto budget = config.train.memory_budget) {
    add("fits train.memory_budget",
        [&](const auto& worker) { return fits_budget(worker, *budget) ? "yes" : "no"; });
  }
  if (std::ranges::all_of(workers, [](const auto& worker) { return worker.work.has_value(); })) {
    add("launches per pass", [](const auto& each) { return std::to_string(each.work->launches); });
    add_bytes("pointwise per pass", [](const auto& each) { return each.work->pointwise_bytes; });
  }
  add("buckets", [](const auto& worker) { return std::to_string(worker.buckets); });
  if (std::ranges::any_of(workers, [](const auto& each) { return each.bucket_cost.has_value(); })) {
    add("bucket size, MiB", [&](const auto& each) { return mebibytes(bucket_mb(each, config)); });
    add("prefetch, MiB", [](const auto& worker) { return mebibytes(prefetch_mb(worker)); });
  }
  add_bytes("sent per worker", &WorkerPlan::sent_bytes);
  if (on_gpu) add_bytes("of that inter-node", inter_node_bytes);
  if (config.cluster.workers_per_lane() > 1)
    add_bytes("activations sent", &WorkerPlan::activation_bytes);
  if (config.cluster.moves_tokens()) add_bytes("all-to-all sent", &WorkerPlan::all_to_all_bytes);
  if (config.cluster.pipeline_parallel > 1) add_seconds("pipeline bubble", &WorkerPlan::bubble_s);
  add_seconds("exposed communication", &WorkerPlan::exposed_communication_s);
  add_seconds("recomputation", &WorkerPlan::recompute_s);
  if (on_gpu) add_seconds("offloading", &WorkerPlan::offload_s);
  add_seconds("step", &WorkerPlan::step_s);
  return table;
}

nlohmann::ordered_json json_of(const WorkerPlan& worker, const job::Config& config) {
  const std::optional<double> budget = config.train.memory_budget;
  nlohmann::ordered_json held_by;
  for (const auto& [name, bytes] : holders(worker.memory))
    held_by[std::string(name)] = bytes;
  nlohmann::ordered_json json = {{"shared", worker.placement.shared},
                                 {"peak_bytes_per_rank", worker.memory.total()},
                                 {"held_by", held_by},
                                 {"recompute", job::to_string(worker.recompute)},
                                 {"recompute_s", worker.recompute_s},
                                 {"buckets", worker.buckets},
                                 {"sent_bytes_per_rank", worker.sent_bytes},
                                 {"exposed_communication_s", worker.exposed_communication_s},
                                 {"activation_bytes_per_rank", worker.activation_bytes},
                                 {"all_to_all_bytes_per_rank", worker.all_to_all_bytes},
                                 {"bubble_s", worker.bubble_s},
                                 {"step_s", worker.step_s()}};
  if (job::is_partial(worker.recompute))
    json["recomputed_blocks"] = job::recomputed_blocks(worker.recompute);
  for (const auto& [name, mb] : {std::pair("bucket_mb", bucket_mb(worker, config)),
                                 std::pair("prefetch_mb", prefetch_mb(worker))})
    json[name] = mb ? nlohmann::ordered_json(*mb) : nlohmann::ordered_json();
  const auto counted = [&](auto count) {
    return worker.work ? nlohmann::ordered_json(std::invoke(count, *worker.work)) : nullptr;
  };
  json["flops_per_pass"] = counted(&PassWork::flops);
  json["launches_per_pass"] = counted(&PassWork::launches);
  json["pointwise_bytes_per_pass"] = counted(&PassWork::pointwise_bytes);
  const auto& gpu = worker.gpu;
  json["device_peak_bytes"] = gpu ? gpu->device.total() : 0;
  json["host_peak_bytes"] = gpu ? gpu->host_peak() : worker.memory.total();
  if (!gpu) {
    json["fits"] = nullptr;
    if (budget) json["fits"] = fits_budget(worker, *budget);
    return json;
  }
  json["fits"] = gpu->fits();
  json["host_held_by"] = {{"program", gpu->host_program},
                          {"checkpoint", gpu->host_checkpoint},
                          {"gradient_sums", gpu->host_sums},
                          {"pinned", pinned_bytes_max}};
  json["offload_s"] = worker.offload_s;
  json["reduces_in_place"] = gpu->reduces_in_place;
  json["recovery_peak_bytes"] = gpu->recovery_peak;
  json["recovery_replicas"] = gpu->survivors;
  json["evaluation_bytes"] = gpu->evaluation;
  json["evaluation_fits"] = gpu->evaluation_fits();
  json["inter_node_bytes_per_rank"] = inter_node_bytes(worker);
  return json;
}

std::string experts_text(const Plan& plan) {
  if (plan.by_expert_degree.size() < 2) return "";
  Table table{{"cluster.expert_parallel"},
              {"peak per worker, GB"},
              {"sent per worker, GB"},
              {"of that all-to-all, GB"},
              {"step, s"}};
  for (const auto& [degree, worker] : plan.by_expert_degree) {
    const std::array column{std::to_string(degree), gigabytes(worker.memory.total()),
                            gigabytes(worker.sent_bytes), gigabytes(worker.all_to_all_bytes),
                            fmt::format("{:.2f}", worker.step_s())};
    for (std::size_t row = 0; row < column.size(); ++row)
      table[row].push_back(column.at(row));
  }
  std::string text = "\nWith ZeRO-3 on the hooks route, and an even load of the experts:\n" +
                     console::format_table(table, 1);
  const std::optional<int> degree = plan.suggested_degree;
  if (!degree || degree == plan.config.cluster.expert_parallel.value_or(1)) return text;
  return text + fmt::format(
                    "The fastest of these that fits is:\n  --set cluster.expert_parallel={} "
                    "--set cluster.share=weights\n",
                    *degree);
}

std::string why_no_survivors(const job::Config& config) {
  if (!config.cluster.fault_tolerance) return "the run ends (cluster.fault_tolerance = false)";
  if (config.cluster.replicas == 1) return "the run returns to its last checkpoint";
  if (config.cluster.replicas == config.cluster.min_replicas)
    return "training waits for its replacement (cluster.min_replicas)";
  return "steps leave out its lanes (train.mode = \"elastic\")";
}

// The options with which `teson simulate` counts the same cost. Where replicas share a host, each
// stands for one.
std::string simulate_options(const ReplicaLoss& loss, bool pauses) {
  const int group = std::max(1, loss.hosts / loss.count.replicas);
  return fmt::format("--hosts {} --strategy groups:group={},waves={},transfer={:.0f}ms,load={:.0f}",
                     group * loss.count.replicas, group, loss.count.waves,
                     std::ceil(1000 * loss.transfer_s),
                     pauses ? 100 : std::floor(100 * loss.link_load));
}

std::string loss_text(const Plan& plan) {
  if (!plan.loss) return fmt::format("If a replica is lost, {}.\n", why_no_survivors(plan.config));
  const ReplicaLoss& loss = *plan.loss;
  std::string text = fmt::format(
      "If a replica is lost, the others compute {} of the {} waves each instead of {} (+{:.3g} %), "
      "and a step takes {:.2f} s.\n",
      loss.count.with_one_lost(), loss.count.waves, loss.count.with_all(),
      100 * loss.count.slowdown(), loss.step_s);
  const bool pauses = plan.device.is_gpu() || loss.link_load >= 1;
  if (pauses) {
    text += fmt::format(
        "{} they pause for {:.2f} s while its replacement copies the state.\n",
        plan.device.is_gpu() ? "Later" : "The link cannot carry one gradient per step, so",
        loss.transfer_s);
  } else {
    text += fmt::format("Once started, its replacement catches up in {:.2f} s while they train.\n",
                        loss.transfer_s / (1 - loss.link_load));
  }
  if (const auto& better = loss.better) {
    const bool keeps_size = better->tokens_per_step == job::tokens_per_step(plan.config);
    text += fmt::format(
        "In a new run, the following layout loses only {:.3g} %, with {}:\n  --set {}\n",
        100 * better->count.slowdown(),
        keeps_size ? "the same global batch size"
                   : fmt::format("{} tokens a step instead of {}",
                                 fmt::group_digits(better->tokens_per_step),
                                 fmt::group_digits(job::tokens_per_step(plan.config))),
        fmt::join(better->overrides, " --set "));
  }
  return text + fmt::format("Goodput: teson simulate {}\n", simulate_options(loss, pauses));
}

nlohmann::ordered_json json_of(const ReplicaLoss& loss) {
  nlohmann::ordered_json json = {{"waves", loss.count.waves},
                                 {"waves_per_replica", loss.count.with_all()},
                                 {"waves_per_survivor", loss.count.with_one_lost()},
                                 {"slowdown", loss.count.slowdown()},
                                 {"step_s", loss.step_s},
                                 {"transfer_s", loss.transfer_s},
                                 {"link_load", loss.link_load},
                                 {"suggested_layout", nullptr}};
  if (const auto& better = loss.better) {
    json["suggested_layout"] = {{"set", better->overrides},
                                {"slowdown", better->count.slowdown()},
                                {"tokens_per_step", better->tokens_per_step}};
  }
  return json;
}

}  // namespace

std::string to_text(const Memory& memory) {
  Table table;
  for (const auto& [name, bytes] : holders(memory))
    if (bytes > 0) table.push_back({fmt::format("  {}", name), gigabytes(bytes) + " GB"});
  return console::format_table(table, 1);
}

std::string to_text(const GpuMemory& memory) {
  std::string text =
      fmt::format("With {} activation checkpointing a worker needs {} GB",
                  recompute_text(memory.recompute), gigabytes(memory.device.total()));
  if (memory.recovery_peak > memory.device.total()) {
    text += fmt::format(" ({} GB with {} replica{} left)", gigabytes(memory.recovery_peak),
                        memory.survivors, memory.survivors == 1 ? "" : "s");
  }
  return fmt::format("{} plus {:.2f} GB for the runtime and NCCL, and has {:.2f} GB.\n", text,
                     1e-9 * memory.reserve(), 1e-9 * memory.capacity);
}

std::string to_text(const std::optional<Layout>& layout) {
  if (!layout)
    return "No layout with this batch fits: the job needs larger GPUs, shorter sequences or a "
           "smaller model.\n";
  return fmt::format(
      "This layout keeps the global batch size and needs {} GB per worker on {} worker{}:\n  --set "
      "{}\n",
      gigabytes(layout->recovery_peak), layout->workers, layout->workers == 1 ? "" : "s",
      fmt::join(layout->overrides, " --set "));
}

std::string buckets_note(const WorkerPlan& worker, const job::Config& config) {
  if (!worker.bucket_cost) return "";
  const auto size = bucket_mb(worker, config);
  return fmt::format("{} ({}, cluster.prefetch_mb = {})", worker.buckets,
                     size ? "cluster.bucket_mb = " + mebibytes(size) : "by cluster.buckets",
                     mebibytes(prefetch_mb(worker)));
}

std::string estimate_note(const PassSource& source) {
  if (source.kind == PassSource::Kind::dry_run) return "";
  return fmt::format("Activations are {}: {}\n",
                     source.kind == PassSource::Kind::estimate
                         ? "a closed-form estimate, not from a dry run"
                         : "unknown and not counted",
                     source.reason.substr(0, source.reason.find('\n')));
}

std::string evaluation_warning(const GpuMemory& memory) {
  if (memory.evaluation_fits()) return "";
  return fmt::format(
      "warning: the evaluator needs {} GB and does not fit on a GPU beside a worker; shard more, "
      "or set train.evaluate_batches = 0\n",
      gigabytes(memory.evaluation));
}

std::string to_text(const Plan& plan) {
  const auto& cluster = plan.config.cluster;
  std::vector<WorkerPlan> workers{plan.worker};
  append(workers, plan.others);
  std::vector<std::string> counts;
  if (plan.frozen > 0)
    counts.push_back(fmt::format("{} trained", fmt::group_digits(plan.parameters - plan.frozen)));
  if (plan.active < plan.parameters)
    counts.push_back(fmt::format("{} active", fmt::group_digits(plan.active)));
  const std::string trained = counts.empty() ? "" : fmt::format(" ({})", fmt::join(counts, ", "));
  std::string text = fmt::format(
      "{} parameters{}, {} tokens a step\n{} replica{} of {}: {} workers on {}, {:g} Gbit/s "
      "each\n\n{}",
      fmt::group_digits(plan.parameters), trained,
      fmt::group_digits(job::tokens_per_step(plan.config)), cluster.replicas,
      cluster.replicas == 1 ? "" : "s", job::replica_text(cluster), cluster.workers(),
      plan.device.name, 1e-9 * plan.device.link_bits,
      console::format_table(table_of(workers, plan.config), 1));
  if (!plan.others.empty()) text += "\nThe first column is this run.\n";
  const std::string note = plan.source ? estimate_note(*plan.source) : "";
  if (const auto& gpu = plan.worker.gpu) {
    text +=
        fmt::format("\nThe job {}. {}{}{}", gpu->fits() ? "fits" : "does not fit", to_text(*gpu),
                    note, gpu->fits() ? evaluation_warning(*gpu) : to_text(plan.layout));
  } else if (!note.empty()) {
    text += "\n" + note;
  }
  return text + experts_text(plan) + "\n" + loss_text(plan);
}

std::string to_json(const Plan& plan) {
  nlohmann::ordered_json json = {
      {"parameters", plan.parameters},
      {"frozen_parameters", plan.frozen},
      {"active_parameters", plan.active},
      {"replicas", plan.config.cluster.replicas},
      {"shards", plan.config.cluster.shards},
      {"tensor_parallel", plan.config.cluster.tensor_parallel},
      {"context_parallel", plan.config.cluster.context_parallel},
      {"pipeline_parallel", plan.config.cluster.pipeline_parallel},
      {"expert_parallel", plan.config.cluster.expert_parallel.value_or(1)},
      {"tokens_per_step", job::tokens_per_step(plan.config)},
      {"device", plan.device.name},
      {"device_trains", true},
      {"plan_hash", fmt::format("{:016x}", job::plan_hash(plan.config))}};
  json.update(json_of(plan.worker, plan.config));
  if (const auto& source = plan.source) {
    constexpr std::array names = {"dry_run", "estimate", "unknown"};
    json["activations_from"] = names[static_cast<std::size_t>(source->kind)];
    if (!source->reason.empty()) json["estimate_reason"] = source->reason;
  }
  if (const auto& gpu = plan.worker.gpu) {
    json["device_capacity_bytes"] = static_cast<std::int64_t>(gpu->capacity);
    json["runtime_reserve_bytes"] = static_cast<std::int64_t>(gpu->reserve());
    json["nccl_bytes"] = gpu->nccl;
    auto& layout = json["suggested_layout"];
    if (plan.layout) {
      layout = {{"set", plan.layout->overrides},
                {"workers", plan.layout->workers},
                {"recovery_peak_bytes", plan.layout->recovery_peak}};
    }
  }
  if (plan.suggested_degree) json["suggested_expert_parallel"] = *plan.suggested_degree;
  json["lost_replica"] = plan.loss ? json_of(*plan.loss) : nullptr;
  auto& others = json["others"] = nlohmann::ordered_json::array();
  for (const WorkerPlan& worker : plan.others)
    others.push_back(json_of(worker, plan.config));
  return dump_json(json) + "\n";
}

}  // namespace teson::plan

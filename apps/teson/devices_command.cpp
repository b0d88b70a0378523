#include <algorithm>
#include <bit>
#include <chrono>
#include <cstdlib>
#include <fstream>
#include <future>
#include <sstream>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/append.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/local_gpus.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::apps {
namespace {

constexpr std::chrono::minutes check_time_max{5};
constexpr unsigned check_ranks_max = 8;
constexpr const char* check_job = R"(
data = {corpus = "builtin:tiny", vocabulary = 512}
batch = {sequences = 1, sequence_length = 64}
train = {steps = 6, device = "cuda", compute = "bf16", evaluate_batches = 0}
cluster = {share = "weights", buckets = ["model.layers.*"]}
)";

struct DevicesArguments {
  bool tests = false, benches = false;
  unsigned nodes = 0, gpus_per_node = 0;
  std::vector<std::string> launcher;  ///< options that `teson train` gets
  std::vector<std::string> overrides;
};

// Where the training checks run. Both numbers are powers of two.
struct CheckedGpus {
  unsigned nodes = 0;  ///< 0: this host
  unsigned per_node = 0;
  std::vector<std::string> launcher{};
  bool launches_trainer = false;  ///< instead of training a built-in model

  unsigned ranks() const { return std::max(nodes, 1U) * per_node; }
};

Result<std::string> check_collectives(const std::string& folder, unsigned ranks) {
  std::vector<std::future<Result<std::string>>> workers;
  for (unsigned rank = 0; rank < ranks; ++rank) {
    workers.push_back(std::async(std::launch::async, [=] {
      return hosts::ask_worker(
          {"check-collectives", folder, std::to_string(rank), std::to_string(ranks)});
    }));
  }
  std::string text, errors;
  for (auto& worker : workers) {
    const auto said = worker.get();
    if (said) text += *said;
    if (!said) errors += said.error().message + "\n";
  }
  return errors.empty() ? Result<std::string>(text) : fail(ErrorKind::failed, errors);
}

Result<job::Summary> train_check_job(const std::string& folder, const CheckedGpus& gpus,
                                     unsigned replicas, unsigned shards) {
  const std::string file = folder + "/job.toml";
  std::ofstream(file) << check_job;
  const char* const verb = gpus.launches_trainer ? "launch" : "train";
  const job::RunPaths run{fmt::format("{}/{}-{}x{}", folder, verb, replicas, shards)};
  std::vector<std::string> command{hosts::program_folder() / "teson", verb, "--run-dir", run.dir};
  if (!gpus.launches_trainer) command.push_back(file);
  for (const auto& [key, value] :
       {std::pair("cluster.replicas", replicas), std::pair("cluster.min_replicas", replicas),
        std::pair("cluster.shards", shards), std::pair("batch.lanes", std::max(8U, gpus.ranks()))})
    append(command, {"--set", fmt::format("{}={}", key, value)});
  if (replicas > 1) append(command, {"--inject", "kill:replica=1,step=3,phase=reduce"});
  if (gpus.launches_trainer) append(command, {"-m", "teson.tiny_trainer", run.dir / "output"});
  if (gpus.nodes == 0) {
    TESON_TRY_VOID(hosts::output_of(command, "", now() + check_time_max));
    return job::read_summary(run.summary());
  }
  // The job may have to queue, and its output names NCCL's network.
  append(command, {fmt::format("--nodes={}", std::min(gpus.nodes, replicas * shards)),
                   fmt::format("--gpus-per-node={}", gpus.per_node)});
  append(command, gpus.launcher);
  TESON_TRY_VOID(hosts::run_child(command));
  return job::read_summary(run.summary());
}

Result<std::string> check_training(const std::string& folder, const CheckedGpus& gpus) {
  const unsigned ranks = gpus.ranks();
  TESON_TRY(const auto alone, train_check_job(folder, gpus, 1, 1));
  TESON_TRY(const auto sharded, train_check_job(folder, gpus, 1, ranks));
  TESON_TRY(const auto killed, train_check_job(folder, gpus, 2, ranks / 2));
  std::string text = fmt::format(
      "{:.16} one worker\n{:.16} {} shards\n{:.16} 2 replicas of {}, one killed (failures: {}, "
      "steps lost: {})",
      alone.weights_sha256, sharded.weights_sha256, ranks, killed.weights_sha256, ranks / 2,
      killed.failures.size(), killed.steps_lost);
  if (sharded.weights_sha256 == alone.weights_sha256 &&
      killed.weights_sha256 == alone.weights_sha256 && sharded.failures.empty() &&
      killed.failures.size() == 1 && killed.steps_lost == 0)
    return text;
  return fail(ErrorKind::failed, std::move(text));
}

bool can_launch_trainer() {
  job::Config script;
  script.script.command = {"-m"};
  const auto python = hosts::model_python(script);
  const char* const code =
      "import torch; assert torch.cuda.is_available(); import accelerate, transformers";
  return python && hosts::output_of({*python, "-c", code}, "", now() + check_time_max);
}

bool show_check(std::string_view name, const Result<std::string>& outcome) {
  fmt::print("{}: {}\n", name, outcome ? "ok" : "FAILED");
  std::istringstream lines(outcome ? *outcome : outcome.error().message);
  for (std::string line; std::getline(lines, line);)
    fmt::print("  {}\n", line);
  std::fflush(stdout);
  return outcome.has_value();
}

// Keeps the logs if a check has failed.
Result<void> finish_checks(bool passed, const std::string& folder) {
  if (!passed) {
    return fail(ErrorKind::failed,
                fmt::format("a check failed. Paste this output into a bug report; the logs are in "
                            "'{}'",
                            folder));
  }
  std::error_code ignored;
  std::filesystem::remove_all(folder, ignored);
  return {};
}

Result<void> check_nodes(const DevicesArguments& arguments) {
  const CheckedGpus gpus{std::bit_floor(arguments.nodes), std::bit_floor(arguments.gpus_per_node),
                         arguments.launcher};
  std::string folder = "teson-devices-XXXXXX";  // where SLURM's nodes see it
  if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make a folder here", errno);
  const auto name = fmt::format("the same weights with FSDP and a kill, on {} nodes of {} GPUs",
                                gpus.nodes, gpus.per_node);
  return finish_checks(show_check(name, check_training(folder, gpus)), folder);
}

Result<void> check_devices() {
  TESON_TRY(const std::string devices, hosts::ask_worker({"devices"}));
  fmt::print("teson {}\n{}\n\n", version_text, devices);
  std::fflush(stdout);
  const auto gpus = static_cast<unsigned>(hosts::count_gpus(devices));
  if (gpus == 0) return fail(ErrorKind::invalid, "there is no GPU to test; see docs/guides/gpu.md");
  const unsigned ranks = std::bit_floor(std::clamp(gpus, 2U, check_ranks_max));

  for (const auto& [name, value] : hosts::nccl_environment(nullptr))
    ::setenv(name.c_str(), value.c_str(), 1);
  ::setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8", 1);
  std::string folder = "/tmp/teson-devices-XXXXXX";  // short enough for the names of sockets
  if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make a folder in /tmp", errno);
  bool passed = show_check("gradients against the CPU", hosts::ask_worker({"check-gradients"}));
  passed &= show_check("collectives", check_collectives(folder, ranks));
  passed &= show_check("the same weights with FSDP and a kill", check_training(folder, {0, ranks}));
  if (can_launch_trainer()) {
    passed &= show_check("the same for a launched Trainer",
                         check_training(folder, {.per_node = ranks, .launches_trainer = true}));
  } else {
    fmt::print(
        "a launched Trainer: skipped, since Python lacks transformers, accelerate or a GPU\n");
  }
  return finish_checks(passed, folder);
}

Error exec_bench(const std::vector<std::string>& overrides) {
  auto command = data::python_command("teson.bench.devices");
  append(command, overrides);
  return exec_program(command);
}

Result<void> run_devices(const DevicesArguments& arguments) {
  if (const auto locked = hosts::locked_amd_gpus()) fmt::print(stderr, "teson: {}\n", *locked);
  if (arguments.tests) return arguments.nodes > 0 ? check_nodes(arguments) : check_devices();
  return fail(arguments.benches ? exec_bench(arguments.overrides) : exec_worker({"devices"}));
}

}  // namespace

void add_devices(Commands& commands) {
  auto [command, arguments] =
      commands.add("devices", "List this host's GPUs, driver and libtorch build", run_devices);
  auto* test = command->add_flag(
      "--test", arguments->tests,
      "Check gradients, determinism, collectives and recovery on this host's GPUs");
  auto* nodes = command->add_option("--nodes", arguments->nodes,
                                    "Check FSDP and recovery across this many nodes instead");
  auto* gpus = command->add_option("--gpus-per-node", arguments->gpus_per_node, "GPUs on each");
  nodes->check(number_from(2, 1024))->needs(test, gpus);
  gpus->check(number_from(1, 64))->needs(nodes);
  for (const std::string name : {"--hosts", "--interface", "--sbatch", "--container"}) {
    const auto pass_on = [&launcher = arguments->launcher, name](const std::string& value) {
      launcher.push_back(fmt::format("{}={}", name, value));
    };
    command->add_option_function<std::string>(name, pass_on, "As in teson train")
        ->trigger_on_parse()
        ->needs(nodes);
  }
  auto* bench =
      command->add_flag("--bench", arguments->benches,
                        "Train one model with Tesón and with FSDP2 + torch.compile on "
                        "this host's GPUs, or else its CPUs, and compare both with the plan");
  bench->excludes(test);
  add_overrides(*command, arguments->overrides);
  command->get_option("--set")->needs(bench);
}

}  // namespace teson::apps

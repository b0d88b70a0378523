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
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/local_gpus.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/worker_program.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::apps {
namespace {

constexpr std::chrono::minutes check_time_max{5};
constexpr unsigned check_ranks_max = 8;
constexpr const char* check_job = R"(
data = {corpus = "builtin:tiny", vocabulary = 512}
batch = {lanes = 8, sequences = 1, sequence_length = 64}
train = {steps = 6, device = "cuda", compute = "bf16", evaluate_batches = 0}
cluster = {share = "weights", buckets = ["model.layers.*"], heartbeat_ms = 1000}
)";

Result<std::string> check_collectives(const std::string& folder, unsigned ranks) {
  std::vector<std::future<Result<std::string>>> workers;
  for (unsigned rank = 0; rank < ranks; ++rank) {
    workers.push_back(std::async(std::launch::async, [=] {
      return cluster::ask_worker(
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

Result<job::Summary> train_check_job(const std::string& folder, unsigned replicas,
                                     unsigned shards) {
  const std::string file = folder + "/job.toml";
  std::ofstream(file) << check_job;
  const job::RunPaths run{fmt::format("{}/{}x{}", folder, replicas, shards)};
  std::vector<std::string> command{cluster::program_folder() / "teson", "train", file, "--run-dir",
                                   run.dir};
  for (const auto& [key, value] :
       {std::pair("replicas", replicas), std::pair("min_replicas", replicas),
        std::pair("shards", shards)})
    command.insert(command.end(), {"--set", fmt::format("cluster.{}={}", key, value)});
  if (replicas > 1)
    command.insert(command.end(), {"--inject", "kill:replica=1,step=3,phase=reduce"});
  TESON_TRY_VOID(cluster::output_of(command, "", now() + check_time_max));
  return job::read_summary(run.summary());
}

Result<std::string> check_training(const std::string& folder, unsigned ranks) {
  TESON_TRY(const auto alone, train_check_job(folder, 1, 1));
  TESON_TRY(const auto sharded, train_check_job(folder, 1, ranks));
  TESON_TRY(const auto killed, train_check_job(folder, 2, ranks / 2));
  std::string text = fmt::format(
      "{:.16} one worker\n{:.16} {} shards\n{:.16} 2 replicas of {}, one killed (failures: {}, "
      "steps lost: {})",
      alone.weights_sha256, sharded.weights_sha256, ranks, killed.weights_sha256, ranks / 2,
      killed.failures_total, killed.steps_lost);
  if (sharded.weights_sha256 == alone.weights_sha256 &&
      killed.weights_sha256 == alone.weights_sha256 && sharded.failures_total == 0 &&
      killed.failures_total == 1 && killed.steps_lost == 0)
    return text;
  return fail(ErrorKind::failed, std::move(text));
}

bool show_check(std::string_view name, const Result<std::string>& outcome) {
  fmt::print("{}: {}\n", name, outcome ? "ok" : "FAILED");
  std::istringstream lines(outcome ? *outcome : outcome.error().message);
  for (std::string line; std::getline(lines, line);)
    fmt::print("  {}\n", line);
  std::fflush(stdout);
  return outcome.has_value();
}

// Prints the outcome of each check. Fails if one does, and then keeps the logs.
Result<void> check_devices() {
  TESON_TRY(const std::string devices, cluster::ask_worker({"devices"}));
  fmt::print("teson {}\n{}\n\n", TESON_VERSION, devices);
  std::fflush(stdout);
  const auto gpus = static_cast<unsigned>(cluster::count_gpus(devices));
  if (gpus == 0) return fail(ErrorKind::invalid, "there is no GPU to test; see docs/gpu.md");
  const unsigned ranks = std::bit_floor(std::clamp(gpus, 2U, check_ranks_max));

  for (const auto& [name, value] : cluster::nccl_environment(nullptr))
    ::setenv(name.c_str(), value.c_str(), 1);
  ::setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8", 1);
  std::string folder = "/tmp/teson-devices-XXXXXX";  // short enough for the names of sockets
  if (::mkdtemp(folder.data()) == nullptr) return fail_errno("make a folder in /tmp", errno);
  bool passed = show_check("gradients against the CPU", cluster::ask_worker({"check-gradients"}));
  passed &= show_check("collectives", check_collectives(folder, ranks));
  passed &= show_check("the same weights with FSDP and a kill", check_training(folder, ranks));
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

}  // namespace

void add_devices(CLI::App& app, int& status) {
  auto* command = app.add_subcommand("devices", "List this host's GPUs, driver and libtorch build");
  const auto* test = command->add_flag("--test")->description(
      "Check gradients, determinism, collectives and recovery on this host's GPUs");
  command->callback([test, &status] {
    status = status_of(*test ? check_devices() : fail(exec_worker({"devices"})));
  });
}

}  // namespace teson::apps

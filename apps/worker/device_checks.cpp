#include "apps/worker/device_checks.h"

#include <chrono>
#include <filesystem>
#include <fstream>

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include "apps/worker/exit_status.h"
#include "teson/base/parse_number.h"
#include "teson/comm/host_transport.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/torch_calls.h"
#include "teson/engine/devices.h"
#include "teson/engine/gradient_check.h"
#include "teson/engine/llama_engine.h"
#include "teson/train/parallel/shard_collectives.h"

namespace teson::apps {
namespace {

constexpr std::size_t check_vocabulary = 512;

// Heads have Llama's size, so attention takes the kernels of a real job. Its keys fill 16 blocks:
// two atomic additions commute, so a nondeterministic backward pass would not show in two.
job::Config check_config() {
  job::Config config;
  config.model.head_size = 128;
  config.model.context = config.batch.sequence_length = 2048;
  config.model.layers = 1;
  config.batch.sequences = 2;
  config.train.device = job::DeviceKind::cuda;
  return config;
}

Result<void> check_case(job::Compute compute, bool packed) {
  job::Config config = check_config();
  config.data.document_masking = packed;
  config.batch.microbatches = packed ? 2 : 1;  // Gradients are added in fp32, or written in bf16.
  if (packed) config.model.sliding_window = 48;
  job::Config on_cpu = config;
  on_cpu.train.device = job::DeviceKind::cpu;
  config.train.compute = compute;
  TESON_TRY(const auto on_gpu, engine::llama_engine(config, check_vocabulary));
  TESON_TRY(const auto reference, engine::llama_engine(on_cpu, check_vocabulary));
  TESON_TRY(
      const auto found,
      engine::check_gradients(*on_gpu, *reference, engine::random_batch(config, check_vocabulary)));
  const double limit = compute == job::Compute::bf16 ? 5e-2 : 1e-4;
  fmt::print("{}{}: relative error {:.1e} (limit {:.0e}), {}deterministic\n",
             job::to_string(compute), packed ? ", packed, sliding window" : "", found.error, limit,
             found.is_deterministic ? "" : "NOT ");
  if (found.error <= limit && found.is_deterministic) return {};
  return fail(ErrorKind::failed, "the GPU's gradients are wrong or nondeterministic");
}

// Shard r holds r + 1 after the all-gather, and so size · (r + 1) after the reduce-scatter.
Result<void> time_collectives(comm::Communicator& peers) {
  constexpr std::size_t elements = std::size_t{16} << 20;
  constexpr int rounds = 3;
  const job::Config config = check_config();
  TESON_TRY(const auto device, engine::take_device(config.train));
  // A new run takes the same choice.
  const auto fused = train::ArrayKernels::load(engine::gpu_of(device));
  const auto arrays =
      engine::device_arrays(device, elements, fused ? std::optional(*fused) : std::nullopt);
  TESON_TRY(const auto transport, arrays->connect(peers, {}));
  const int rank = peers.rank(), size = peers.size();
  train::ShardCollectives collectives(*transport, *arrays, {rank, size, size}, elements);
  std::vector<std::size_t> cuts;
  for (std::size_t cut = 0; cut <= elements; cut += elements / static_cast<std::size_t>(size))
    cuts.push_back(cut);
  const at::Tensor data = at::empty({elements}, at::device(device).dtype(at::kFloat));
  const at::Tensor own = data.view({size, -1})[rank];
  float* const floats = data.mutable_data_ptr<float>();
  const auto measure = [&](Duration& best, auto collective) -> Result<void> {
    TESON_TRY_VOID(transport->wait());
    TESON_TRY_VOID(peers.barrier().wait());
    const Instant began = now();
    TESON_TRY_VOID(collective());
    TESON_TRY_VOID(transport->wait());
    best = std::min(best, now() - began);
    return {};
  };
  Duration gather = Duration::max(), scatter = Duration::max();
  for (int round = 0; round < rounds; ++round) {
    data.zero_();
    own.fill_(rank + 1);
    TESON_TRY_VOID(measure(gather, [&] { return collectives.all_gather(floats, cuts, true); }));
    TESON_TRY_VOID(measure(scatter, [&] { return collectives.reduce_scatter(floats, cuts); }));
    if (!own.eq(size * (rank + 1)).all().item<bool>())
      return fail(ErrorKind::failed, "rank {} received wrong data", rank);
  }
  const double sent_gb = 1e-9 * static_cast<double>(data.nbytes()) * (size - 1) / size;
  if (rank == 0) {
    fmt::print(
        "{} ranks over {}, bus bandwidth for 64 MiB: all-gather {:.1f} GB/s, reduce-scatter "
        "{:.1f} GB/s\n",
        size, transport->name(), sent_gb / to_seconds(gather), sent_gb / to_seconds(scatter));
  }
  return peers.barrier().wait();
}

Result<void> meet_and_time(const std::string& folder, int rank, int size) {
  constexpr std::chrono::seconds start_max{120};
  comm::GroupOptions group{.epoch = 1, .rank = rank, .connect_timeout = start_max};
  for (int peer = 0; peer < size; ++peer) {
    TESON_TRY(auto address, net::Address::parse(fmt::format("unix:{}/{}", folder, peer)));
    group.addresses.push_back(std::move(address));
  }
  TESON_TRY(const auto listener, comm::HostTransport::listen(
                                     {.address = group.addresses.at(static_cast<std::size_t>(rank)),
                                      .job_id = "check"}));
  const auto marker = [&](int peer) { return fmt::format("{}/{}.listening", folder, peer); };
  std::ofstream(marker(rank)).close();
  const Instant give_up = now() + start_max;
  for (int peer = 0; peer < size; ++peer) {
    while (!std::filesystem::exists(marker(peer)) && now() < give_up)
      sleep_for(std::chrono::milliseconds(10));
  }
  TESON_TRY(const auto peers, listener->connect(std::move(group)));
  return time_collectives(*peers);
}

}  // namespace

int run_devices() {
  for (const auto& line : engine::describe_devices())
    fmt::print("{}\n", line);
  return exit_status({});
}

int run_gradient_checks() {
  int status = 0;
  for (const job::Compute compute : {job::Compute::fp32, job::Compute::bf16}) {
    for (const bool packed : {false, true})
      status = std::max(status, exit_status(check_case(compute, packed)));
  }
  return status;
}

int run_collective_checks(const std::vector<std::string>& arguments) {
  return exit_status(train::attempt([&] {
    return meet_and_time(arguments.at(0), parse_number<int>(arguments.at(1)).value(),
                         parse_number<int>(arguments.at(2)).value());
  }));
}

}  // namespace teson::apps

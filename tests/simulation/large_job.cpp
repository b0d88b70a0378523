// A job of many replicas without faults, to count what a step costs each of them.
#include <algorithm>
#include <chrono>
#include <cstddef>
#include <filesystem>
#include <map>
#include <span>
#include <string>

#include <fmt/format.h>

#include "teson/job/run_folder.h"
#include "teson/net/frame.h"
#include "tests/simulation/job_scenario.h"
#include "tests/simulation/memory_sockets.h"

namespace teson::simulation {
namespace {

struct Sent {
  double messages = 0, bytes = 0;
};

// A frame's header has a checksum of its own, so it can be told from other bytes.
double frames_in(std::span<const std::byte> bytes) {
  double frames = 0;
  for (std::size_t at = 0; at + net::frame_header_bytes <= bytes.size(); ++at) {
    const auto header = net::decode_frame_header(bytes.subspan(at).first<net::frame_header_bytes>(),
                                                 std::uint64_t{1} << 40);
    if (!header) continue;
    ++frames;
    at += net::frame_header_bytes + header->payload_bytes - 1;
  }
  return frames;
}

}  // namespace

void JobScenario::enlarge(int replicas) {
  config_.batch.lanes = config_.cluster.replicas = config_.cluster.min_replicas = replicas;
  config_.cluster.shards = 1;
  config_.train.mode = job::Mode::exact;
  config_.train.steps = large_steps;
  config_.checkpoint.every = 0;
}

// Only the steps in the middle count: the first makes connections, and the last compares states.
void JobScenario::count_traffic() {
  const int replicas = config_.cluster.replicas;
  const auto wait_for_step = [&](int step) {
    const Instant limit = now() + std::chrono::minutes(1);
    while (passes_ - trials_ < replicas * (step - 1) && !end_ && now() < limit)
      sleep_for(std::chrono::microseconds(100));
  };
  connect_in_memory(scheduler_, [](const std::string& address) {
    return std::filesystem::path(address).filename().string().starts_with("data");
  });
  keep_going();
  wait_for_step(2);
  std::map<int, Sent> to_peers;
  Sent to_controller;
  const auto count = [&](int from, int to, std::span<const std::byte> bytes) {
    if (!workers_.contains(from) || lighthouses_.contains(to)) return;
    Sent& sent = workers_.contains(to) ? to_peers[from] : to_controller;
    sent.messages += frames_in(bytes);
    sent.bytes += static_cast<double>(bytes.size());
  };
  cluster_->network().tap(count);
  tap_memory_sockets(count);
  wait_for_step(large_steps);
  cluster_->network().tap({});
  tap_memory_sockets({});

  const double steps = large_steps - 2;
  Sent all, most;
  for (const auto& [worker, sent] : to_peers) {
    all = {all.messages + sent.messages, all.bytes + sent.bytes};
    if (sent.bytes > most.bytes) most = sent;
  }
  const auto text = [&](const Sent& sent, double ranks) {
    return fmt::format("{:.1f} messages and {:.0f} bytes", sent.messages / steps / ranks,
                       sent.bytes / steps / ranks);
  };
  traffic_ = fmt::format(
      "\n  per rank and step, to its peers: {} (the busiest rank: {})"
      "\n  per rank and step, to the controller: {}",
      text(all, replicas), text(most, 1), text(to_controller, replicas));
}

}  // namespace teson::simulation

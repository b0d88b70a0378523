#include "teson/hosts/health/bandwidth_check.h"

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <utility>

#include <fmt/format.h>

#include "teson/base/clock.h"

namespace teson::hosts {
namespace {

// Messages double until one takes this long, so that on a slow link none holds up a heartbeat.
constexpr Duration round_trip_enough = std::chrono::milliseconds(50);
constexpr std::size_t probe_bytes_min = 32 << 10;
constexpr std::size_t probe_bytes_max = 4 << 20;
constexpr int full_probes = 3;
constexpr Duration probe_max = std::chrono::seconds(5);
constexpr Duration comparison_interval = std::chrono::seconds(1);

}  // namespace

std::optional<Bandwidth> measure_bandwidth(const actor::Actor<MachineHealth>& agent,
                                           const std::atomic<bool>& ending) {
  Bandwidth found;
  std::string probe(probe_bytes_min, 'x');
  for (int full = 0; full < full_probes;) {
    const Instant began = now();
    if (ending || !agent.within(probe_max).call<&MachineHealth::echo>(probe).wait())
      return std::nullopt;
    const Duration took = std::max(now() - began, Duration(1));
    const double rate = 2 * static_cast<double>(probe.size()) / to_seconds(took);
    found.peak = std::max(found.peak, rate);
    if (took < round_trip_enough && probe.size() < probe_bytes_max) {
      probe.resize(2 * probe.size(), 'x');
    } else {
      found.sustained = std::max(found.sustained, rate);
      ++full;
    }
  }
  return found;
}

BandwidthCheck::BandwidthCheck(std::function<void(const std::string& line)> say)
    : say_(std::move(say)) {
  thread_ = Thread("teson-bandwidth", [this] {
    while (!ending_) {
      queue_.run_until(now() + comparison_interval);
      if (const auto hosts = survey_.next()) compare(*hosts);
    }
  });
}

BandwidthCheck::~BandwidthCheck() {
  ending_ = true;
  queue_.post([] {});
  thread_.join();
}

void BandwidthCheck::add(const std::string& host, const actor::Actor<MachineHealth>& agent) {
  queue_.post([this, host, agent] {
    survey_.forget(host);
    agents_.insert_or_assign(host, agent);
    if (const auto rate = measure(host)) survey_.measured(host, *rate);
  });
}

std::optional<double> BandwidthCheck::measure(const std::string& host) {
  const auto found = measure_bandwidth(agents_.at(host), ending_);
  if (found) return found->peak;
  survey_.forget(host);
  return std::nullopt;
}

void BandwidthCheck::compare(const LinkSurvey::Comparison& hosts) {
  const auto rate = measure(hosts.suspect);
  const auto peer_rate = measure(hosts.peer);
  if (!rate || !peer_rate || !survey_.compared(hosts, *rate, *peer_rate)) return;
  say_(fmt::format(
      "host '{}' has a slow network link: {:.0f} Mbit/s to the controller, where the other hosts "
      "reach {:.0f} Mbit/s. It may slow down every step; check its link, or exclude it",
      hosts.suspect, 8e-6 * survey_.best(hosts.suspect), 8e-6 * survey_.best(hosts.peer)));
}

}  // namespace teson::hosts

#include "teson/train/state/routing.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace teson::train {
namespace {

constexpr std::size_t routing_scalars = 2;

}  // namespace

std::size_t routing_elements(std::span<const std::size_t> experts) {
  return experts.empty() ? 0 : std::reduce(experts.begin(), experts.end(), routing_scalars);
}

template <typename Number>
void record_routing(std::span<const Number> routing, std::span<const std::size_t> experts,
                    job::StepRecord& record) {
  if (experts.empty()) return;
  if (routing[1] > 0) record.router_aux_loss = static_cast<double>(routing[0] / routing[1]);
  routing = routing.subspan(routing_scalars);
  for (const std::size_t count : experts) {
    const auto tokens = routing.first(count);
    routing = routing.subspan(count);
    const double even = std::reduce(tokens.begin(), tokens.end(), 0.0) / static_cast<double>(count);
    if (even == 0) continue;
    const auto [least, most] = std::ranges::minmax(tokens);
    record.expert_load_max = std::fmax(record.expert_load_max, static_cast<double>(most) / even);
    record.expert_load_min = std::fmin(record.expert_load_min, static_cast<double>(least) / even);
  }
}
template void record_routing(std::span<const float>, std::span<const size_t>, job::StepRecord&);
template void record_routing(std::span<const double>, std::span<const size_t>, job::StepRecord&);

}  // namespace teson::train

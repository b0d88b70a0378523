#include "teson/hosts/health/link_survey.h"

#include <algorithm>
#include <utility>
#include <vector>

namespace teson::hosts {

void LinkSurvey::measured(const std::string& host, double rate) {
  best_[host] = std::max(best_[host], rate);
}

void LinkSurvey::forget(const std::string& host) {
  best_.erase(host);
  confirmations_.erase(host);
  settled_.erase(host);
}

std::optional<LinkSurvey::Comparison> LinkSurvey::next() const {
  if (best_.size() < 3) return std::nullopt;
  std::vector<std::pair<double, std::string>> sorted;
  sorted.reserve(best_.size());
  for (const auto& [host, rate] : best_)
    sorted.emplace_back(rate, host);
  std::ranges::sort(sorted);
  // For a host below it, this is the lower median of the others.
  const auto& [median, peer] = sorted[sorted.size() / 2];
  for (const auto& [rate, host] : sorted) {
    if (rate < slow_fraction * median && !settled_.contains(host)) return Comparison{host, peer};
  }
  return std::nullopt;
}

bool LinkSurvey::compared(const Comparison& hosts, double suspect_rate, double peer_rate) {
  measured(hosts.suspect, suspect_rate);
  measured(hosts.peer, peer_rate);
  const bool is_slow = suspect_rate < slow_fraction * peer_rate &&
                       best(hosts.suspect) < slow_fraction * best(hosts.peer);
  if (is_slow && ++confirmations_[hosts.suspect] < confirmations_needed) return false;
  settled_.insert(hosts.suspect);
  return is_slow;
}

}  // namespace teson::hosts

#include "teson/reliability/comparison.h"

#include <algorithm>
#include <cmath>

#include <fmt/format.h>

namespace teson::reliability {
namespace {

std::string days(double hours) {
  return fmt::format("{:.2f}", hours / 24);
}

std::string days(const Outcome& outcome) {
  if (!outcome.done) return fmt::format("over {:.0f}", outcome.hours / 24);
  return fmt::format("{} ± {}", days(outcome.hours), days(outcome.error));
}

/// Of a job that takes `hours` instead of `first`.
std::string saved(const Job& job, double first, double hours, std::optional<double> price) {
  const std::string part = fmt::format("{:.2f} %", 100 * (first - hours) / first);
  if (!price) return part;
  const double dollars = (first - hours) * job.hosts * *price;
  return fmt::format("{}, {:.1f} {}", part, dollars / (std::abs(dollars) < 1e6 ? 1e3 : 1e6),
                     std::abs(dollars) < 1e6 ? "k$" : "M$");
}

}  // namespace

Table compare(const Job& job, const std::vector<Strategy>& strategies, std::optional<double> price,
              std::uint64_t seed) {
  Table table = {{"strategy", "days", "useful", "downtime, days", "lost work, days",
                  "fewer hosts, days", "saves"}};
  std::optional<Outcome> first;
  for (const Strategy& strategy : strategies) {
    const Outcome outcome = simulate(job, strategy, seed);
    const bool may_compare = first && first->done && outcome.done;
    table.push_back({strategy.name, days(outcome), fmt::format("{:.1f} %", 100 * outcome.useful),
                     days(outcome.still), days(outcome.again), days(outcome.fewer),
                     may_compare ? saved(job, first->hours, outcome.hours, price) : ""});
    if (!first) first = outcome;
  }
  return table;
}

Table compare_by_formula(Job job, std::vector<Strategy> strategies, std::optional<double> price,
                         std::uint64_t seed) {
  job.failures.at_rest = false;
  Table table = {{"strategy", "days", "simulated", "saves"}};
  const double first = expected_hours(job, strategies.front());
  for (Strategy& strategy : strategies) {
    strategy.checkpoint = 0;
    const double hours = expected_hours(job, strategy);
    table.push_back({strategy.name, days(hours), days(simulate(job, strategy, seed)),
                     table.size() > 1 ? saved(job, first, hours, price) : ""});
  }
  return table;
}

UsefulBySize useful_by_size(const Job& job, const std::vector<Strategy>& strategies,
                            std::uint64_t seed) {
  UsefulBySize result;
  for (int sixteenths = 1; sixteenths <= 64; sixteenths *= 2) {
    const int hosts = job.hosts * sixteenths / 16;
    if (hosts > 0 && (result.hosts.empty() || hosts > result.hosts.back()))
      result.hosts.push_back(hosts);
  }
  for (Strategy strategy : strategies) {
    auto& useful = result.useful.emplace_back();
    const auto spares = strategy.spares;
    const auto group = strategy.group;
    for (const int hosts : result.hosts) {
      Job other = job;
      other.hosts = hosts;
      if (group) strategy.group = std::min(*group, hosts);
      if (spares)
        strategy.spares =
            static_cast<int>(std::ceil(static_cast<double>(*spares) * hosts / job.hosts));
      useful.push_back(simulate(other, strategy, seed).useful);
    }
  }
  return result;
}

}  // namespace teson::reliability

#include "teson/torchrun/pairing.h"

#include <algorithm>
#include <list>

#include "teson/hosts/health/link_survey.h"

namespace teson::torchrun {
namespace {

constexpr int pairing_rounds_max = 4;

}  // namespace

void Pairing::measured(Pair pair, double rate) {
  rates_[pair.first][pair.second] = rate;
  rates_[pair.second][pair.first] = rate;
}

double Pairing::best(int node) const {
  double best = 0;
  for (const auto& [partner, rate] : rates_.at(node))
    best = std::max(best, rate);
  return best;
}

bool Pairing::has_passed(int node) const {
  return best(node) > hosts::LinkSurvey::slow_fraction * typical_;
}

bool Pairing::is_bad(int node) const {
  const auto is_good = [this](const auto& partner) { return has_passed(partner.first); };
  return !has_passed(node) && std::ranges::count_if(rates_.at(node), is_good) >= 2;
}

std::vector<Pairing::Pair> Pairing::next_round() {
  std::vector<double> bests;
  for (const auto& [node, partners] : rates_)
    if (best(node) > 0) bests.push_back(best(node));
  std::ranges::sort(bests);
  if (!bests.empty()) typical_ = bests[bests.size() / 2];
  if (rounds_++ == pairing_rounds_max) return {};

  std::list<int> passed;
  std::list<int> undecided;
  for (const auto& [node, partners] : rates_) {
    // Among three nodes, the only pair of a round has no other to be compared with.
    const bool lacks_comparison = rates_.size() == 3 && partners.size() < 2;
    if (!is_bad(node)) (has_passed(node) && !lacks_comparison ? passed : undecided).push_back(node);
  }
  std::vector<Pair> pairs;
  while (!undecided.empty()) {
    const int node = undecided.front();
    undecided.pop_front();
    for (std::list<int>* const free : {&passed, &undecided}) {
      const auto partner =
          std::ranges::find_if(*free, [&](int other) { return !rates_[node].contains(other); });
      if (partner == free->end()) continue;
      pairs.emplace_back(node, *partner);
      free->erase(partner);
      break;
    }
  }
  return pairs;
}

}  // namespace teson::torchrun

#include "teson/torchrun/diagnosis.h"

#include <algorithm>
#include <chrono>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/random.h"

namespace teson::torchrun {
namespace {

// A node ends a test that hangs by itself, but it may take long to import torch.
constexpr Duration test_round_max = std::chrono::minutes(5);

}  // namespace

Diagnosis::Diagnosis(controller::Parts& parts, const Nodes& nodes, const std::string& occasion,
                     bool is_live)
    : parts_(parts), nodes_(nodes), is_live_(is_live), alone_(parts.groups.shards()) {
  parts_.context.journal.warning(job::Topic::cost, occasion + ", so the hosts are tested");
  begin_round();
  for (int node = 0; node < std::ssize(alone_); ++node)
    awaited_.insert(node);
  nodes_.tell_all(Order::begin_tests, {{"round", round_}, {"is_live", is_live}});
}

void Diagnosis::begin_round() {
  round_ = entropy64();
  deadline_ = now() + test_round_max;
  awaited_.clear();
}

void Diagnosis::test(Pairing::Pair pair) {
  const Tested& leader = alone_[pair.first];
  for (const int node : {pair.first, pair.second}) {
    awaited_.insert(node);
    paired_[node] = {};
    nodes_.tell(node, Order::test,
                {{"round", round_},
                 {"address", leader.address},
                 {"port", leader.port},
                 {"backend", leader.backend},
                 {"first_rank", node == pair.first ? 0 : leader.ranks},
                 {"world_size", leader.ranks + alone_[pair.second].ranks}});
  }
}

void Diagnosis::on_tested(int node, JsonFields& message) {
  if (message.whole<std::uint64_t>("round") != round_ || awaited_.erase(node) == 0) return;
  Tested& tested = pairs_.empty() ? alone_[node] : paired_[node];
  tested = {.rate = message.real("rate"),
            .fault = message.text("fault"),
            .error = message.text("error"),
            .address = message.text("address"),
            .port = message.whole<int>("port"),
            .backend = message.text("backend"),
            .ranks = message.whole<int>("world_size")};
  if (tested.rate > 0) pairing_.add(node);
}

bool Diagnosis::tick() {
  if (!parts_.stops.is_stopping()) {
    if (!awaited_.empty() && now() < deadline_) return false;
    for (const Pairing::Pair& pair : pairs_)
      pairing_.measured(pair, std::min(paired_[pair.first].rate, paired_[pair.second].rate));
    pairs_ = pairing_.next_round();
    begin_round();
    for (const Pairing::Pair& pair : pairs_)
      test(pair);
    if (!pairs_.empty()) return false;
    conclude();
  }
  nodes_.tell_all(Order::end_tests, {});
  return true;
}

void Diagnosis::conclude() {
  const auto passed = std::ranges::count_if(alone_, [](const auto& each) { return each.rate > 0; });
  const auto& dead_ports = parts_.cordon.dead_ports();
  int doubts = 0;
  std::string first_doubt;
  for (int node = 0; node < std::ssize(alone_); ++node) {
    // A host passes the tests over its other ports. If most hosts lose one, a switch has failed.
    const auto port = dead_ports.find(nodes_.host(node));
    if (port != dead_ports.end() && 2 * dead_ports.size() <= alone_.size()) {
      blame(node, port->second);
      continue;
    }
    const bool is_paired = paired_.contains(node);
    const Tested& last = is_paired ? paired_[node] : alone_[node];
    if (is_paired ? pairing_.has_passed(node) : last.rate > 0) continue;
    std::string problem = last.fault + last.error;
    if (problem.empty())
      problem = fmt::format("it reaches {:.1f} MB/s, where others reach {:.1f}",
                            pairing_.best(node) / 1e6, pairing_.typical() / 1e6);
    const bool stands_out = is_paired ? pairing_.is_bad(node) : 2 * passed >= std::ssize(alone_);
    // An error may be the checker's own, or a lack of memory.
    const bool is_evidence = last.error.empty() && (is_paired || !is_live_);
    if (stands_out && is_evidence) {
      blame(node,
            (is_paired ? "in all-reduces with two healthy hosts, " : "by itself, ") + problem);
    } else {
      // The next attempt will tell, on a spare. Two hosts are too few for one to stand out.
      if (!is_live_ && (stands_out || (is_evidence && alone_.size() <= 2)))
        parts_.cordon.add(nodes_.host(node), controller::Cordon::Reason::suspect);
      if (doubts++ == 0) first_doubt = fmt::format("'{}': {}", nodes_.host(node), problem);
    }
  }
  controller::RunJournal& journal = parts_.context.journal;
  if (doubts > 0) {
    journal.warning(job::Topic::not_checked,
                    fmt::format("the tests give no verdict on {} of {} hosts; on {}", doubts,
                                alone_.size(), first_doubt));
  } else if (!culprit_ && dead_ports.empty()) {
    journal.warning(job::Topic::not_checked,
                    "all hosts pass their tests, so suspect the script, its data or its storage");
  }
}

void Diagnosis::blame(int node, const std::string& evidence) {
  if (!culprit_) culprit_ = node;
  parts_.cordon.on_unhealthy(nodes_.host(node), evidence);
  // Each reason counts, so this host is used only after the hosts that are merely suspect.
  parts_.cordon.add(nodes_.host(node), controller::Cordon::Reason::suspect);
  parts_.cordon.remember(nodes_.host(node), evidence);
}

}  // namespace teson::torchrun

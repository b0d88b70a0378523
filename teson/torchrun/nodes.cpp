#include "teson/torchrun/nodes.h"

#include <algorithm>
#include <cstring>
#include <list>
#include <numeric>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/torchrun/shared_job.h"

namespace teson::torchrun {

std::vector<int> rank_nodes(const std::vector<NodeName>& nodes,
                            const std::vector<NodeName>& before) {
  std::list<int> left(nodes.size());
  std::iota(left.begin(), left.end(), 0);
  left.sort([&](int one, int other) {
    if (nodes[one].given_rank != nodes[other].given_rank)
      return nodes[one].given_rank < nodes[other].given_rank;
    return ::strverscmp(nodes[one].host.c_str(), nodes[other].host.c_str()) < 0;
  });
  constexpr int vacant = -1;
  std::vector<int> ranked(nodes.size(), vacant);
  const auto fill = [&](const auto& fits) {
    for (int rank = 0; rank < std::ssize(ranked); ++rank) {
      if (ranked[rank] != vacant) continue;
      const auto found = std::ranges::find_if(left, [&](int node) { return fits(node, rank); });
      if (found == left.end()) continue;
      ranked[rank] = *found;
      left.erase(found);
    }
  };
  fill(
      [&](int node, int rank) { return rank < std::ssize(before) && before[rank] == nodes[node]; });
  fill([&](int node, int rank) { return nodes[node].given_rank == rank; });
  fill([](int, int) { return true; });
  return ranked;
}

void Nodes::send(int node, const std::string& line) const {
  (void)job_.links->at(replica_ * job_.parts.groups.shards() + node).cast<&NodeLink::tell>(line);
}

void Nodes::tell(int node, Order kind, nlohmann::ordered_json fields) const {
  fields["kind"] = enum_name(kind);
  send(node, dump_json(fields));
}

void Nodes::tell_all(Order kind, nlohmann::ordered_json fields) const {
  fields["kind"] = enum_name(kind);
  const std::string line = dump_json(fields);
  for (int node = 0; node < job_.parts.groups.shards(); ++node)
    send(node, line);
}

std::string Nodes::host(int node) const {
  return job_.workers.host(replica_, node);
}

int Nodes::processes_before(int node) const {
  const auto before = ready_before_.find(node);
  const bool is_same_host = before != ready_before_.end() && before->second.name.host == host(node);
  return is_same_host ? before->second.processes : 0;
}

bool Nodes::on_ready(int node, JsonFields& message) {
  ready_[node] = {.name = {host(node), message.optional_whole<int>("node_rank")},
                  .processes = message.whole<std::uint16_t>("ranks"),
                  .address = message.text("address"),
                  .port = message.whole<int>("port"),
                  .has_store = message.flag("has_store"),
                  .rank = node,
                  .command = message.texts("command")};
  if (const auto given = ready_[node].name.given_rank) commands_[*given] = ready_[node].command;
  if (std::ssize(ready_) != job_.parts.groups.shards()) return false;
  std::vector<NodeName> names;
  names.reserve(ready_.size());
  for (const auto& [each, ready] : ready_)
    names.push_back(ready.name);
  order_ = rank_nodes(names, std::exchange(ranked_, {}));
  for (const int each : order_) {
    ready_[each].rank = static_cast<int>(ranked_.size());
    ranked_.push_back(names[each]);
  }
  return true;
}

// Arguments may name a node's part of the data, so a spare gets those of the node that it replaces.
std::vector<std::string> Nodes::command_of(const Ready& ready) const {
  const job::Config& config = job_.parts.context.config;
  if (ready.command.empty()) return config.script.command;
  const bool is_spare = ready.name.given_rank >= config.cluster.workers();
  return is_spare && commands_.contains(ready.rank) ? commands_.at(ready.rank) : ready.command;
}

int Nodes::processes() const {
  int sum = 0;
  for (const auto& [node, ready] : ready_)
    sum += ready.processes;
  return sum;
}

void Nodes::start(nlohmann::ordered_json fields) {
  fields["address"] = ready_[first()].address;
  fields["port"] = ready_[first()].port;
  fields["has_store"] = ready_[first()].has_store && !has_store_failed_;
  int first_rank = 0;
  for (const int node : order_) {
    const Ready& ready = ready_[node];
    fields["command"] = command_of(ready);
    fields["node"] = ready.rank;
    fields["first_rank"] = std::exchange(first_rank, first_rank + ready.processes);
    tell(node, Order::start, fields);
  }
}

}  // namespace teson::torchrun

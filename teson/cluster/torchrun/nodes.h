#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/json.h"
#include "teson/cluster/torchrun/messages.h"

namespace teson::cluster::torchrun {

struct SharedJob;

struct NodeName {
  std::string host;
  std::optional<int> given_rank{};  ///< its launcher's --node-rank
  bool operator==(const NodeName&) const = default;
};

/// Returns the indices of `nodes` in the order of their node ranks. A node keeps its place in
/// `before`, or else takes its given rank. The others fill the gaps in the order of their names.
std::vector<int> rank_nodes(const std::vector<NodeName>& nodes,
                            const std::vector<NodeName>& before);

/// The nodes of one replica group. A node's number is that of its keeper's shard, which depends on
/// when its host has joined. The script sees only its node rank.
class Nodes {
 public:
  Nodes(SharedJob& job, int replica) : job_(job), replica_(replica) {}

  void tell(int node, Order kind, nlohmann::ordered_json fields) const;
  void tell_all(Order kind, nlohmann::ordered_json fields) const;
  std::string host(int node) const;
  int node_rank(int node) const { return ready_.contains(node) ? ready_.at(node).rank : node; }

  void begin_attempt() {
    ready_.clear();
    choices_.clear();
  }
  /// Returns whether all are ready.
  bool on_ready(int node, JsonFields& message);
  /// Warns if the checkpoints that a node finds for --resume are not those of the others.
  void on_chose(int node, const std::vector<std::string>& paths);
  /// That the nodes launch in all.
  int processes() const;
  /// Ranks the nodes, and sends each the order `start` with its place added to `fields`.
  void start(nlohmann::ordered_json fields);

 private:
  struct Ready {
    NodeName name;
    int processes = 0;
    std::string address;
    int port = 0;
    int rank = 0;
  };
  void send(int node, const std::string& line) const;

  SharedJob& job_;
  const int replica_;
  std::map<int, Ready> ready_;
  std::map<int, std::vector<std::string>> choices_;  ///< the first of each node
  std::vector<NodeName> ranked_;                     ///< at the last start
};

}  // namespace teson::cluster::torchrun

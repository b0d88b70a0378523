#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/base/json.h"
#include "teson/torchrun/messages.h"

namespace teson::torchrun {

struct SharedJob;

struct NodeName {
  std::string host;
  std::optional<int> given_rank{};  ///< its launcher's --node-rank
  bool operator==(const NodeName&) const = default;
};

/// Returns the indices of `nodes` in the order of their node ranks. A node keeps its place in
/// `before`, or else takes its given rank. The remaining nodes fill the gaps, sorted by given rank
/// and host name.
std::vector<int> rank_nodes(const std::vector<NodeName>& nodes,
                            const std::vector<NodeName>& before);

/// Sends orders to the nodes of one replica group, and assigns their node ranks. A `node` argument
/// is the shard index of the node's keeper, which depends on when the host joined. The script sees
/// only the node rank.
class Nodes {
 public:
  Nodes(SharedJob& job, int replica) : job_(job), replica_(replica) {}

  void tell(int node, Order kind, nlohmann::ordered_json fields) const;
  void tell_all(Order kind, nlohmann::ordered_json fields) const;
  std::string host(int node) const;
  int node_rank(int node) const { return ready_.contains(node) ? ready_.at(node).rank : node; }

  int first() const { return order_.front(); }

  void begin_attempt() { ready_before_ = std::exchange(ready_, {}); }
  /// How many processes the node launched in the last attempt, or 0 if its host is new.
  int processes_before(int node) const;
  /// Returns whether all nodes are ready, and if so assigns their node ranks.
  bool on_ready(int node, JsonFields& message);
  /// The total number of processes that the nodes launch.
  int processes() const;
  /// Sends each node the order `start`, with its place and its command added to `fields`.
  void start(nlohmann::ordered_json fields);
  /// Lets rank 0 host the store in all later attempts.
  void give_up_store() { has_store_failed_ = true; }

 private:
  struct Ready {
    NodeName name;
    int processes = 0;
    std::string address;
    int port = 0;
    bool has_store = false;  ///< the node, and not rank 0, would host the store
    int rank = 0;
    std::vector<std::string> command{};  ///< the command of the node's launcher, if any
  };
  std::vector<std::string> command_of(const Ready& ready) const;
  void send(int node, const std::string& line) const;

  SharedJob& job_;
  const int replica_;
  std::map<int, Ready> ready_;
  std::map<int, Ready> ready_before_;
  std::map<int, std::vector<std::string>> commands_;  ///< by --node-rank
  std::vector<int> order_;                            ///< the nodes by their node ranks
  std::vector<NodeName> ranked_;                      ///< the nodes in rank order at the last start
  bool has_store_failed_ = false;
};

}  // namespace teson::torchrun

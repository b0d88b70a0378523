#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/controller/control/parts.h"
#include "teson/torchrun/nodes.h"
#include "teson/torchrun/pairing.h"

namespace teson::torchrun {

/// Finds the faulty hosts of a failed or slow job when the ranks' reports name none. Each node
/// tests its own GPUs, and then the nodes test their links in pairs
/// (python/teson/common/checks/link_check.py). A host that fails where other hosts pass is marked
/// unhealthy. A test counts as hung after two minutes on one host. A pair gets 20 s, plus five
/// times what its hosts needed alone.
class Diagnosis {
 public:
  /// Begins at once. `occasion` completes "…, so the hosts are tested". `is_live`: the ranks still
  /// train, so a node whose GPUs have little memory to spare takes no part.
  Diagnosis(controller::Parts& parts, const Nodes& nodes, const std::string& occasion,
            bool is_live);

  void on_tested(int node, JsonFields& message);
  /// Returns whether the diagnosis is over, after which `tick` must not be called again. A stop of
  /// the job ends the diagnosis early.
  bool tick();
  /// The first node that was found faulty.
  std::optional<int> culprit() const { return culprit_; }

 private:
  struct Tested {
    double rate = 0;      ///< 0 unless the test has passed
    std::string fault{};  ///< a wrong result, a hardware error or a hang
    std::string error = "it does not answer";
    // The settings of the process group in a pair that this node leads:
    std::string address{};
    int port = 0;
    std::string backend{};
    int ranks = 0;
  };
  void begin_round();
  void test(Pairing::Pair pair);
  void conclude();
  void blame(int node, const std::string& evidence);

  controller::Parts& parts_;
  const Nodes& nodes_;
  const bool is_live_;
  std::uint64_t round_ = 0;  ///< random, since an abandoned round may still be answered
  Instant deadline_{};
  std::set<int> awaited_;
  std::vector<Tested> alone_;
  std::map<int, Tested> paired_;      ///< each node's latest result in a pair
  std::vector<Pairing::Pair> pairs_;  ///< empty in the first round
  Pairing pairing_;
  std::optional<int> culprit_;
};

}  // namespace teson::torchrun

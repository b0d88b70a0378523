#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <optional>
#include <string>

#include "teson/actor/system.h"
#include "teson/base/thread.h"
#include "teson/hosts/event_queue.h"
#include "teson/hosts/health/link_survey.h"
#include "teson/hosts/health/machine_health.h"

namespace teson::hosts {

/// In bytes per second, each way.
struct Bandwidth {
  double peak = 0;       ///< of any message, even one that fits a traffic shaper's burst
  double sustained = 0;  ///< of the largest ones
};

/// Times some round trips to an agent, which takes a fraction of a second. Unset if it does not
/// answer within seconds, or once `ending` is set.
std::optional<Bandwidth> measure_bandwidth(const actor::Actor<MachineHealth>& agent,
                                           const std::atomic<bool>& ending = false);

/// Measures the bandwidth between the controller and each admitted host, one host at a time and
/// while the workers start, and warns of a link that is clearly slower than the others. It rejects
/// no host, since load can look the same. Threads: any.
class BandwidthCheck {
 public:
  /// `say` is called on this object's thread.
  explicit BandwidthCheck(std::function<void(const std::string& line)> say);
  ~BandwidthCheck();
  BandwidthCheck(const BandwidthCheck&) = delete;
  BandwidthCheck& operator=(const BandwidthCheck&) = delete;

  void add(const std::string& host, const actor::Actor<MachineHealth>& agent);

 private:
  /// Bytes per second, the best of some round trips. A host that does not answer is forgotten.
  std::optional<double> measure(const std::string& host);
  void compare(const LinkSurvey::Comparison& hosts);

  const std::function<void(const std::string&)> say_;
  std::map<std::string, actor::Actor<MachineHealth>> agents_;  ///< the thread's
  LinkSurvey survey_;                                          ///< the thread's
  std::atomic<bool> ending_ = false;
  EventQueue queue_;
  Thread thread_;
};

}  // namespace teson::hosts

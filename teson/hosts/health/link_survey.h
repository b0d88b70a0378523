#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>

namespace teson::hosts {

/// Finds hosts whose network link is clearly slower than their peers'. A busy host measures low for
/// a moment, so one reading only raises a suspicion, which repeated comparisons with a typical peer
/// must confirm. Rates are in bytes per second. Pure.
class LinkSurvey {
 public:
  /// A link is slow below this fraction of its peers' median.
  static constexpr double slow_fraction = 0.25;
  static constexpr int confirmations_needed = 5;

  struct Comparison {
    std::string suspect;
    std::string peer;  ///< whose best rate is the median of the others'
  };

  void measured(const std::string& host, double rate);
  void forget(const std::string& host);
  /// The two hosts to measure back to back next. It takes three hosts to have a suspect, since one
  /// may be the controller's own, which no link slows down.
  std::optional<Comparison> next() const;
  /// Returns true, once, when the suspect is shown to be slow. One good result clears it.
  bool compared(const Comparison& hosts, double suspect_rate, double peer_rate);
  /// The highest rate of a host that was measured.
  double best(const std::string& host) const { return best_.at(host); }

 private:
  std::map<std::string, double> best_;
  std::map<std::string, int> confirmations_;
  std::set<std::string> settled_;
};

}  // namespace teson::hosts

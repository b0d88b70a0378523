#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <utility>

namespace teson::controller {

/// Tells a bug in a script from a passing error: a bug raises the same exception again, before the
/// script's next boundary. Pure.
class ScriptExceptions {
 public:
  struct Raised {
    std::int64_t step = 0;  ///< of the last boundary
    std::string cause;
    auto operator<=>(const Raised&) const = default;
  };

  /// Several workers of one replica may tell of one exception.
  void add(int replica, std::int64_t step, std::string cause) {
    pending_.try_emplace(replica, step, std::move(cause));
  }
  /// The replica has ended. Returns its exception, if an earlier life of any replica has had it.
  std::optional<Raised> on_end(int replica) {
    auto ended = pending_.extract(replica);
    if (!ended || ++lives_[ended.mapped()] == 1) return std::nullopt;
    return std::move(ended.mapped());
  }

 private:
  std::map<int, Raised> pending_;  ///< by replica
  std::map<Raised, int> lives_;    ///< that each has ended
};

}  // namespace teson::controller

#pragma once

#include <map>
#include <optional>
#include <string>
#include <string_view>

#include "teson/controller/control/host_supply.h"

namespace teson::controller {

/// Moves replica groups away from unhealthy hosts while they train.
class Migration {
 public:
  Migration(const RunContext& run, Groups& groups, Cordon& cordon, const Stops& stops,
            const Audits& audits, HostSupply& supply)
      : run_(run),
        groups_(groups),
        cordon_(cordon),
        stops_(stops),
        audits_(audits),
        supply_(supply) {}

  void tick();
  void on_move_failed(const Group& group, const Error& error);
  /// A job's only replica leaves its host once it has written a checkpoint.
  void on_checkpoint(bool is_written);
  /// Returns whether the event was about a group that moves.
  bool on_quorum_event(const quorum::Event& event);
  /// Once all processes of the predecessor have exited, returns the cause of its end.
  std::optional<std::string> on_predecessor_exit(Group& group, const actor::ProcExit& exit);

 private:
  /// Of a group's life on an unhealthy host.
  struct Stay {
    std::string_view why;  ///< as people were told
    Instant until{};       ///< since it could not be started elsewhere
    bool ends_with_checkpoint = false;
  };

  void leave_if_unhealthy(Group& group, Instant now);
  void hand_over();

  const RunContext& run_;
  Groups& groups_;
  Cordon& cordon_;
  const Stops& stops_;
  const Audits& audits_;
  HostSupply& supply_;
  std::map<std::uint64_t, Stay> stays_;  ///< by instance
  Instant next_look_{};
};

}  // namespace teson::controller

#pragma once

#include <cstdint>
#include <string_view>

namespace teson::reliability {

/// Who still trains when a replica group is in trouble.
enum class Others : std::uint8_t {
  nobody,
  here,       ///< on the same machine alone
  elsewhere,  ///< on other machines
};

/// What is known of a replica group in trouble, and what there is to help it.
struct Situation {
  bool has_ended = true;         ///< false: it trains, on a machine that is sick
  bool machine_is_lost = false;  ///< or cannot be reached
  bool machine_is_sick = false;
  bool fails_alike = false;   ///< what ended it would end it again, at the same step
  bool cannot_start = false;  ///< it ended before it trained, again and again
  Others others = Others::elsewhere;
  bool has_spare = false;   ///< a machine that is not sick has room for it
  bool may_restart = true;  ///< the run's restarts are not used up
  bool is_only_replica = false;
  bool may_give_up = true;  ///< of the machines so few are given up that one more may be
};

enum class Action : std::uint8_t {
  stay,           ///< it trains on where it is
  move,           ///< a new one gets ready on a spare machine, then takes its place
  start_again,    ///< on the same machine
  replace,        ///< on a spare machine
  go_on_smaller,  ///< the others train on, until there is a machine for it, or it can start
  resume,         ///< nobody has the state any more: all go on from the newest checkpoint
  stop,           ///< the run ends, and says why
};
std::string_view to_string(Action action);

/// What is done, and in a few words why, where that is not obvious.
struct Decision {
  Action action = Action::stay;
  std::string_view why;
};

/// The one place where this is decided: for runs as they are (controller/control/), and for
/// simulated ones. Pure.
Decision decide(const Situation& now);

}  // namespace teson::reliability

#include "teson/reliability/policy.h"

#include <array>

namespace teson::reliability {
namespace {

Decision decide_for_living(const Situation& now) {
  if (!now.machine_is_sick) return {Action::stay, "its host is healthy"};
  if (now.others == Others::nobody && !now.is_only_replica)
    return {Action::stay, "nobody else has the state"};
  if (!now.may_give_up)
    return {Action::stay, "so many hosts are unhealthy at once that it may be a false alarm"};
  if (!now.has_spare) return {Action::stay, "there is no hot spare"};
  if (now.is_only_replica)
    return {Action::resume, "its host is unhealthy, so it checkpoints first"};
  return {Action::move, "its host is unhealthy"};
}

}  // namespace

std::string_view to_string(Action action) {
  static constexpr std::array<std::string_view, 7> names = {
      "stay", "move", "start again", "replace", "go on smaller", "resume", "stop"};
  return names[static_cast<std::size_t>(action)];
}

Decision decide(const Situation& now) {
  if (!now.has_ended) return decide_for_living(now);
  if (now.fails_alike) return {Action::stop, "it would end in the same way again"};
  if (!now.may_restart) return {Action::stop, "the restarts are used up"};
  if (now.cannot_start && now.others != Others::elsewhere)
    return {Action::stop, "it cannot be started"};
  if (now.others == Others::nobody) return {Action::resume, "nobody has the state"};
  if (now.has_spare && now.machine_is_lost) return {Action::replace, "its host is lost"};
  if (now.has_spare && now.machine_is_sick) return {Action::replace, "its host is unhealthy"};
  if (now.machine_is_lost) return {Action::go_on_smaller, "there is no hot spare"};
  if (now.cannot_start) return {Action::go_on_smaller, "it cannot be started"};
  return {Action::start_again, ""};
}

}  // namespace teson::reliability

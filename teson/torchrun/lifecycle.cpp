#include "teson/torchrun/lifecycle.h"

namespace teson::torchrun {

bool Lifecycle::advance(Event event) {
  struct Transition {
    Phase from;
    Event event;
    Phase to;
  };
  using enum Phase;
  static constexpr Transition transitions[] = {
      {preparing, Event::nodes_ready, choosing},     {choosing, Event::checkpoint_chosen, running},
      {running, Event::terminate, terminating},      {running, Event::kill, killing},
      {running, Event::ranks_ended, diagnosing},     {terminating, Event::kill, killing},
      {terminating, Event::ranks_ended, diagnosing}, {killing, Event::ranks_ended, diagnosing},
      {diagnosing, Event::decided, settling},        {settling, Event::nodes_settled, over},
  };
  for (const Transition& transition : transitions) {
    if (transition.from != phase_ || transition.event != event) continue;
    phase_ = transition.to;
    if (has_ranks()) last_with_ranks_ = phase_;
    return true;
  }
  return false;
}

}  // namespace teson::torchrun

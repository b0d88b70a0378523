#include "tests/simulation/small_front.h"

#include <algorithm>
#include <chrono>

#include <fmt/format.h>

#include "teson/base/thread.h"
#include "teson/sim/draw.h"

namespace teson::simulation {
namespace {

constexpr Duration poll_max = std::chrono::milliseconds(250);
constexpr Duration thinking_max = std::chrono::milliseconds(5);
/// Long enough for empty steps.
constexpr Duration idling_max = std::chrono::milliseconds(1500);
/// Longer than a script may keep the others waiting.
constexpr Duration long_idling = std::chrono::seconds(70);

}  // namespace

bool SmallFront::exchange(std::size_t number, const std::optional<Answer>& answer, bool waits) {
  if (answer) take(*answer);
  if (number < answered_) return waits;
  if (!waits || number > answered_) return false;
  if (now() < next_call_at_) sleep_for(std::min(poll_max, next_call_at_ - now()));
  return now() >= next_call_at_;
}

void SmallFront::take(const Answer& answer) {
  if (!first_value_) first_value_ = answer.first_value;
  const ScriptCalls made(calls_.begin(),
                         calls_.begin() + static_cast<std::ptrdiff_t>(answer.number) + 1);
  if (answer.number > answered_ ||
      answer.weights_sha256 != script_weights_sha256(made, *first_value_))
    wrong_answers_.push_back(fmt::format("call {} has a wrong answer", answer.number));
  if (answer.number != answered_) return;
  if (++answered_ == calls_.size()) return;
  const ScriptCall::Kind next = calls_[answered_].kind;
  const bool idles = next == ScriptCall::Kind::boundary && random_.below(4) == 0;
  next_call_at_ = now() + (next == ScriptCall::Kind::pause ? long_idling : Duration()) +
                  sim::draw(random_, idles ? idling_max : thinking_max);
}

}  // namespace teson::simulation

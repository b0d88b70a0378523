#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/random.h"
#include "teson/worker/script_rank.h"

namespace teson::simulation {

class BlockingFabric;
class SmallFront;

/// A script for `teson launch` is a list of these. It begins with a `once`, whose value differs
/// between processes, and from which its weights come. All later values and gradients change them.
struct ScriptCall {
  enum class Kind : std::uint8_t { map, once, step, boundary, pause };
  Kind kind = Kind::boundary;
  std::vector<std::uint64_t> items{};
  std::size_t elements = 0;  ///< that a step trains
};
using ScriptCalls = std::vector<ScriptCall>;

/// Steps have from one item to three times `lanes`. There is no pause.
ScriptCalls draw_script(CounterRandom& random, std::int64_t steps, int lanes);

/// What goes wrong in a replacement, because the script does not save all its state.
enum class LostState : std::uint8_t { none, gradient, update, refusal };

/// What a script's process has from its surroundings.
struct ScriptHost {
  std::uint64_t process = 0;  ///< a number that no other has
  /// Takes the time of an item.
  std::function<void(const ScriptCall& call, const train::Item& item)> work;
  /// Whether an item gets its gradient wrong, which follows so many steps.
  std::function<bool(std::uint64_t steps)> miscomputes;
  LostState lost = LostState::none;
  /// Whether the script raises an exception before this call, or else in its first item.
  std::function<bool(std::size_t call, bool is_in_item)> raises;
  const BlockingFabric* fabric = nullptr;  ///< null: workers need only sockets
  SmallFront* front = nullptr;             ///< set if the script serves a replicated actor's calls
  std::function<void()> pause;
  /// The calls after which some leader has run the guarded block. All processes share the set.
  std::set<std::size_t>* finished_blocks = nullptr;
  /// Is told where the script is, so that a fault can strike there.
  enum class Moment : std::uint8_t { after_round, gradient, boundary, save, entry };
  static constexpr std::size_t moments = 5;
  std::function<void(Moment)> reached;
};

/// Runs it as one worker, and ends the process.
[[noreturn]] void run_script(worker::ScriptRank& rank, const ScriptCalls& calls,
                             const ScriptHost& host);

/// What the script comes to in one process with this number, without any of the code that runs it.
std::string script_weights_sha256(const ScriptCalls& calls, std::uint64_t process);
double script_loss(const ScriptCall& step);

}  // namespace teson::simulation

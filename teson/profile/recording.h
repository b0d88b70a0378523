#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace teson::profile {

enum class Kind : std::uint8_t {
  step,
  phase,       ///< a part of a step, such as the optimizer
  forward,     ///< an operator of the forward pass
  backward,    ///< an operator of the backward pass
  collective,  ///< data on its way
  wait,        ///< for a collective
  module,      ///< consecutive operators of one module
};

constexpr bool is_operator(Kind kind) {
  return kind == Kind::forward || kind == Kind::backward;
}

/// An interval on a track, in nanoseconds of the worker's monotonic clock.
struct Span {
  std::int64_t begin_ns = 0, end_ns = 0;
  std::int64_t bytes = 0;                          ///< of a collective
  std::uint32_t name = 0, module = 0, shapes = 0;  ///< indices into Recording::texts
  std::uint16_t track = 0;                         ///< index into Recording::tracks
  Kind kind = Kind::phase;

  std::int64_t duration_ns() const { return end_ns - begin_ns; }
};

/// What one worker did in one attempt at a step.
struct Recording {
  std::vector<std::string> texts;   ///< the first is empty
  std::vector<std::string> tracks;  ///< their names; the first is the step loop's thread
  /// The track whose spans add up to the step's time: the step loop, or a device's compute stream.
  std::uint16_t timeline = 0;
  std::vector<Span> spans;
  std::vector<std::string> notes;  ///< what is missing, for the user
};

/// The time of all spans that are alike.
struct Total {
  Kind kind = Kind::phase;
  std::string name;
  std::string module;  ///< of an operator, with "*" for the numbers of layers; a wait's phase
  std::string shapes;
  std::int64_t calls = 0, ns = 0, bytes = 0;
};

/// Orders spans by track and start, outer ones first, and cuts off what juts out of an enclosing
/// span. The functions below expect this.
void nest(Recording& recording);

/// Adds up the self time of each span within the timeline's step, so that all totals but those of
/// Kind::collective sum to the step's duration. A collective on the timeline also counts as a wait.
std::vector<Total> add_up(const Recording& recording);

/// Adds a track that shows the timeline's operators as a hierarchy of modules.
void add_module_track(Recording& recording);

/// Leaves at most `count` spans, and returns how many of the shortest it has removed.
std::size_t keep_longest(Recording& recording, std::size_t count);

}  // namespace teson::profile

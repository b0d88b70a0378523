#include "teson/profile/recording.h"

#include <algorithm>
#include <functional>
#include <map>
#include <set>
#include <string_view>
#include <tuple>
#include <utility>

#include "teson/base/append.h"

namespace teson::profile {
namespace {

// "layers.*.mlp" of "layers.3.mlp". The leaves of a Sequential keep their numbers, since nothing
// else tells them apart.
std::string without_numbers(std::string_view module, bool is_leaf) {
  std::string pattern;
  for (std::size_t begin = 0; begin < module.size();) {
    const std::size_t end = std::min(module.find('.', begin), module.size());
    const std::string_view part = module.substr(begin, end - begin);
    const bool is_number = part.find_first_not_of("0123456789") == std::string_view::npos;
    pattern += is_number && (end < module.size() || !is_leaf) ? "*" : part;
    if (end < module.size()) pattern += '.';
    begin = end + 1;
  }
  return pattern;
}

class Totals {
 public:
  explicit Totals(const std::vector<std::string>& texts) : texts_(texts) {}

  void add(Kind kind, const Span& span, std::uint32_t module, std::int64_t ns) {
    Total& total = by_index_[{kind, span.name, module, span.shapes}];
    ++total.calls;
    total.ns += ns;
    total.bytes += span.bytes;
  }

  std::vector<Total> merged() const {
    std::map<std::tuple<Kind, std::uint32_t, std::string, std::uint32_t>, Total> by_pattern;
    const std::set<std::string_view> sorted(texts_.begin(), texts_.end());
    const auto is_leaf = [&](const std::string& module) {
      const auto next = sorted.lower_bound(module + '.');
      return next == sorted.end() || !next->starts_with(module + '.');
    };
    for (const auto& [key, part] : by_index_) {
      const auto& [kind, name, module, shapes] = key;
      Total& total = by_pattern[{kind, name,
                                 without_numbers(texts_[module], is_leaf(texts_[module])), shapes}];
      total.calls += part.calls;
      total.ns += part.ns;
      total.bytes += part.bytes;
    }
    std::vector<Total> totals;
    for (const auto& [key, sum] : by_pattern) {
      const auto& [kind, name, module, shapes] = key;
      totals.push_back({kind, texts_[name], module, texts_[shapes], sum.calls, sum.ns, sum.bytes});
    }
    return totals;
  }

 private:
  const std::vector<std::string>& texts_;
  std::map<std::tuple<Kind, std::uint32_t, std::uint32_t, std::uint32_t>, Total> by_index_;
};

// Turns a sequence of operators into nested spans: the pass, then each module around them.
class ModuleTrack {
 public:
  explicit ModuleTrack(Recording& recording)
      : recording_(recording), track_(static_cast<std::uint16_t>(recording.tracks.size())) {}

  void add(const Span& call) {
    const std::vector<std::uint32_t>& path = path_of(call);
    std::size_t shared = 0;
    while (shared < std::min(path.size(), open_.size()) &&
           spans_[open_[shared]].name == path[shared])
      ++shared;
    open_.resize(shared);
    for (std::size_t depth = shared; depth < path.size(); ++depth) {
      open_.push_back(spans_.size());
      spans_.push_back(
          {.begin_ns = call.begin_ns, .name = path[depth], .track = track_, .kind = Kind::module});
    }
    for (const std::size_t index : open_)
      spans_[index].end_ns = call.end_ns;
  }

  void finish() {
    if (spans_.empty()) return;
    recording_.tracks.emplace_back("modules");
    append(recording_.spans, spans_);
  }

 private:
  const std::vector<std::uint32_t>& path_of(const Span& call) {
    std::vector<std::uint32_t>& path = paths_[{call.kind, call.module}];
    if (!path.empty()) return path;
    path.push_back(index_of(call.kind == Kind::forward ? "forward" : "backward"));
    const std::string module = recording_.texts[call.module];
    for (std::size_t end = 0; end < module.size(); ++end) {
      end = std::min(module.find('.', end), module.size());
      path.push_back(index_of(module.substr(0, end)));
    }
    return path;
  }

  std::uint32_t index_of(const std::string& text) {
    const auto [place, is_new] =
        indices_.try_emplace(text, static_cast<std::uint32_t>(recording_.texts.size()));
    if (is_new) recording_.texts.push_back(text);
    return place->second;
  }

  Recording& recording_;
  std::uint16_t track_;
  std::map<std::pair<Kind, std::uint32_t>, std::vector<std::uint32_t>> paths_;
  std::map<std::string, std::uint32_t> indices_;
  std::vector<Span> spans_;
  std::vector<std::size_t> open_;
};

}  // namespace

void nest(Recording& recording) {
  std::ranges::stable_sort(recording.spans, {}, [](const Span& span) {
    return std::tuple(span.track, span.begin_ns, -span.end_ns);
  });
  std::vector<const Span*> open;
  for (Span& span : recording.spans) {
    while (!open.empty() &&
           (open.back()->track != span.track || open.back()->end_ns <= span.begin_ns))
      open.pop_back();
    span.end_ns = std::max(span.end_ns, span.begin_ns);
    if (!open.empty()) span.end_ns = std::min(span.end_ns, open.back()->end_ns);
    open.push_back(&span);
  }
}

std::vector<Total> add_up(const Recording& recording) {
  struct Open {
    const Span* span;
    std::uint32_t phase;
    std::int64_t self_ns;
  };
  Totals totals(recording.texts);
  std::vector<Open> open;
  const auto close = [&] {
    const auto [span, phase, self_ns] = open.back();
    open.pop_back();
    const bool waits = span->kind == Kind::wait || span->kind == Kind::collective;
    totals.add(waits ? Kind::wait : span->kind, *span, waits ? phase : span->module, self_ns);
  };
  for (const Span& span : recording.spans) {
    // Beside a device, the step loop's track shows only how long a collective takes to queue.
    if (span.kind == Kind::collective && (span.track != 0 || recording.timeline == 0))
      totals.add(Kind::collective, span, 0, span.duration_ns());
    if (span.track != recording.timeline) continue;
    while (!open.empty() && open.back().span->end_ns <= span.begin_ns)
      close();
    if (open.empty() && span.kind != Kind::step) continue;
    const std::uint32_t outer_phase = open.empty() ? 0 : open.back().phase;
    if (!open.empty()) open.back().self_ns -= span.duration_ns();
    open.push_back({&span, span.kind == Kind::phase ? span.name : outer_phase, span.duration_ns()});
  }
  while (!open.empty())
    close();
  return totals.merged();
}

void add_module_track(Recording& recording) {
  ModuleTrack track(recording);
  const Span* last = nullptr;
  for (const Span& span : recording.spans) {
    if (span.track != recording.timeline || !is_operator(span.kind)) continue;
    // Of nested operators, the inner ones know their modules best.
    if (last != nullptr && last->end_ns <= span.begin_ns) track.add(*last);
    last = &span;
  }
  if (last != nullptr) track.add(*last);
  track.finish();
}

std::size_t keep_longest(Recording& recording, std::size_t count) {
  if (recording.spans.size() <= count) return 0;
  std::vector<std::int64_t> durations;
  for (const Span& span : recording.spans)
    durations.push_back(span.duration_ns());
  const auto longest_removed = durations.begin() + static_cast<std::ptrdiff_t>(count);
  std::ranges::nth_element(durations, longest_removed, std::greater());
  return std::erase_if(recording.spans,
                       [&](const Span& span) { return span.duration_ns() <= *longest_removed; });
}

}  // namespace teson::profile

#include "teson/reliability/strategy.h"

#include <algorithm>
#include <array>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/console/nearest.h"
#include "teson/console/terminal_text.h"
#include "teson/job/duration.h"

namespace teson::reliability {
namespace {

constexpr double minute = 1.0 / 60;
constexpr double second = 1.0 / 3600;
constexpr int group_max = 16;
constexpr double waves_usual = 8;  // as in configs/llama3_8b.toml
constexpr int machines_max = 100'000;

constexpr std::array<std::pair<std::string_view, double Strategy::*>, 8> times = {
    {{"detect", &Strategy::detect},
     {"replace", &Strategy::replace},
     {"resume", &Strategy::resume},
     {"checkpoint", &Strategy::checkpoint},
     {"stall", &Strategy::stall},
     {"write", &Strategy::write},
     {"repair", &Strategy::repair},
     {"transfer", &Strategy::transfer}}};
struct Count {
  std::string_view name;
  std::optional<int> Strategy::* field;
  int least, most;
};
constexpr Count counts[] = {{"group", &Strategy::group, 1, machines_max},
                            {"spares", &Strategy::spares, 0, machines_max},
                            {"foreseen", &Strategy::foreseen, 0, 100},
                            {"load", &Strategy::load, 0, 100}};

/// `invalid`, and what is wrong with "name=value". `waves`: of a whole step.
Result<void> set(Strategy& strategy, std::optional<int>& waves, std::string_view part) {
  std::string_view value = part;
  const std::string_view name = take_until(value, '=');
  std::vector<std::string> known = {"waves"};
  if (name == "waves") {
    waves = parse_number<int>(value);
    if (waves.value_or(-1) >= 0) return {};
    return fail(ErrorKind::invalid, fmt::format("waves: expected a whole number, found \"{}\"",
                                                console::printable(value)));
  }
  for (const auto& [key, field] : times) {
    known.emplace_back(key);
    if (key != name) continue;
    const auto time = job::parse_duration(value);
    if (!time)
      return fail(ErrorKind::invalid,
                  fmt::format("{}: expected a time such as 90s, 15m or 4h, found \"{}\"", name,
                              console::printable(value)));
    strategy.*field = to_ms(*time) / 3.6e6;
    return {};
  }
  for (const auto& [key, field, least, most] : counts) {
    known.emplace_back(key);
    if (key != name) continue;
    const auto count = parse_number<int>(value);
    if (!count || *count < least || *count > most)
      return fail(ErrorKind::invalid,
                  fmt::format("{}: expected a whole number from {} to {}, found \"{}\"", name,
                              least, most, console::printable(value)));
    strategy.*field = count;
    return {};
  }
  const std::string near = console::nearest(name, known);
  return fail(ErrorKind::invalid,
              fmt::format("unknown part \"{}\"; {}", console::printable(name),
                          near.empty() ? fmt::format("expected one of {}", fmt::join(known, ", "))
                                       : "the nearest is " + near));
}

}  // namespace

std::vector<Strategy> usual_strategies(int hosts) {
  const Strategy by_hand{
      .name = "by-hand", .detect = 10 * minute, .replace = 240 * minute, .resume = 30 * minute};
  const Strategy hyperpod{
      .name = "hyperpod", .detect = 1.5 * minute, .replace = 15 * minute, .resume = 23.5 * minute};
  const Strategy groups{.name = "groups",
                        .detect = 10 * second,
                        .replace = 15 * minute,
                        .resume = 47 * second,
                        .group = std::clamp(hosts / 16, 1, group_max),
                        .waves = waves_usual};
  return {by_hand, hyperpod, groups};
}

Result<Strategy> parse_strategy(std::string_view text, int hosts) {
  const auto wrong = [&](const std::string& what) {
    return fail(ErrorKind::invalid,
                fmt::format("--strategy {}: {}",
                            console::truncate_to_width(console::printable(text), 100), what));
  };
  std::string_view rest = text;
  const std::string_view name = take_until(rest, ':');
  const auto usual = usual_strategies(hosts);
  const auto found = std::ranges::find(usual, name, &Strategy::name);
  if (found == usual.end()) return wrong("expected by-hand, hyperpod or groups, then a colon");
  Strategy strategy = *found;
  std::optional<int> waves;
  while (!rest.empty()) {
    if (const auto done = set(strategy, waves, take_until(rest, ',')); !done)
      return wrong(done.error().message);
  }
  if (strategy.group.value_or(1) > hosts)
    return wrong(fmt::format("group: the job has only {} hosts", hosts));
  const int groups = (hosts - 1) / strategy.group.value_or(hosts) + 1;
  if (waves == 0) {
    strategy.waves.reset();
  } else if (waves && *waves < groups) {
    return wrong(fmt::format("waves: expected at least one for each of {} groups", groups));
  } else if (waves) {
    strategy.waves = static_cast<double>(*waves) / groups;
  }
  strategy.name = console::printable(text);
  return strategy;
}

}  // namespace teson::reliability

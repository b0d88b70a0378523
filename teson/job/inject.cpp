#include "teson/job/inject.h"

#include <algorithm>
#include <cmath>
#include <map>

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/enum_value.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/base/random.h"
#include "teson/console/nearest.h"
#include "teson/console/terminal_text.h"
#include "teson/job/duration.h"

namespace teson::job {
namespace {

constexpr std::size_t faults_max = 10'000;
constexpr Duration every_min = std::chrono::milliseconds(10);
constexpr Duration every_max = std::chrono::hours(24);

Failure wrong(std::string_view text, const std::string& what) {
  return fail(ErrorKind::invalid,
              fmt::format("--inject {}: {}",
                          console::truncate_to_width(console::printable(text), 100), what));
}

using Arguments = std::map<std::string, std::string, std::less<>>;

Result<Arguments> arguments_of(std::string_view text, std::string_view list) {
  Arguments arguments;
  while (!list.empty()) {
    const std::string_view part = take_until(list, ',');
    const std::size_t equals = part.find('=');
    if (equals == std::string_view::npos || equals == 0) {
      return wrong(text,
                   fmt::format("expected name=value, found \"{}\"", console::printable(part)));
    }
    const std::string name(part.substr(0, equals));
    const std::vector<std::string> known = {"replica", "step", "phase", "every", "seed", "count"};
    if (!contains(known, name)) {
      const std::string near = console::nearest(name, known);
      return wrong(
          text,
          fmt::format("unknown part \"{}\"; {}", console::printable(name),
                      near.empty() ? "expected replica, step and phase, or every, seed and count"
                                   : "the nearest known one is " + near));
    }
    if (!arguments.emplace(name, part.substr(equals + 1)).second)
      return wrong(text, fmt::format("\"{}\" occurs twice", name));
  }
  return arguments;
}

Result<std::int64_t> number_of(std::string_view text, const Arguments& arguments,
                               std::string_view name, std::optional<std::int64_t> otherwise,
                               std::int64_t low, std::int64_t high) {
  const auto found = arguments.find(name);
  if (found == arguments.end()) {
    if (otherwise) return *otherwise;
    return wrong(text, fmt::format("expected {}=NUMBER", name));
  }
  const auto value = parse_number<std::int64_t>(found->second);
  if (!value || *value < low || *value > high) {
    return wrong(text, fmt::format("{}: expected a whole number from {} to {}, found \"{}\"", name,
                                   low, high, console::printable(found->second)));
  }
  return *value;
}

Result<Fault> fault_of(std::string_view text, FaultKind kind, const Arguments& arguments) {
  Fault fault;
  fault.kind = kind;
  TESON_TRY(const std::int64_t replica,
            number_of(text, arguments, "replica", std::nullopt, 0, 4095));
  TESON_TRY(fault.step, number_of(text, arguments, "step", std::nullopt, 1, 1'000'000'000'000));
  fault.replica = static_cast<int>(replica);
  if (const auto phase = arguments.find("phase"); phase != arguments.end()) {
    const auto known = enum_value<FaultPhase>(phase->second);
    if (!known)
      return wrong(text, fmt::format("phase: expected one of {}, found \"{}\"",
                                     fmt::join(enum_texts<FaultPhase>(), ", "),
                                     console::printable(phase->second)));
    fault.phase = *known;
  }
  for (const auto& [name, value] : arguments) {
    if (name == "seed" || name == "count")
      return wrong(text, fmt::format("\"{}\" goes with every=, not with step=", name));
  }
  if ((kind == FaultKind::nan || kind == FaultKind::miscompute) &&
      fault.phase != FaultPhase::compute) {
    return wrong(text, fmt::format("{} happens in phase compute only", to_string(kind)));
  }
  return fault;
}

Result<RandomFaults> random_of(std::string_view text, FaultKind kind, const Arguments& arguments) {
  if (kind != FaultKind::kill && kind != FaultKind::stop && kind != FaultKind::segfault) {
    return wrong(text, fmt::format("{} needs replica= and step=; at random times only kill, stop "
                                   "and segfault can be injected",
                                   to_string(kind)));
  }
  for (const auto& [name, value] : arguments) {
    if (name == "replica" || name == "step" || name == "phase") {
      return wrong(text, fmt::format("\"{}\" goes with step=, not with every=", name));
    }
  }
  RandomFaults random;
  random.kind = kind;
  const std::string& every = arguments.find("every")->second;
  const auto distance = parse_duration(every);
  if (!distance || *distance < every_min || *distance > every_max) {
    return wrong(
        text,
        fmt::format("every: expected a duration from 10ms to 1440m, such as 15s, found \"{}\"",
                    console::printable(every)));
  }
  random.every = *distance;
  constexpr std::int64_t any = std::numeric_limits<std::int64_t>::max();
  TESON_TRY(const std::int64_t seed, number_of(text, arguments, "seed", 0, 0, any));
  random.seed = static_cast<std::uint64_t>(seed);
  if (arguments.count("count") > 0) {
    TESON_TRY(const std::int64_t count,
              number_of(text, arguments, "count", std::nullopt, 1, 1'000'000));
    random.count = count;
  }
  return random;
}

std::string file_of(const std::filesystem::path& faults, const Fault& fault) {
  return (faults / fault.name()).string();
}

}  // namespace

std::string_view to_string(FaultKind kind) {
  return enum_name(kind);
}
std::string_view to_string(FaultPhase phase) {
  return enum_name(phase);
}

std::string Fault::name() const {
  return fmt::format("{}-replica{}-step{}-{}", to_string(kind), replica, step, to_string(phase));
}

Duration RandomFaults::time_of(std::int64_t n) const {
  double times = 0;
  for (std::int64_t i = 0; i <= n; ++i) {
    times += 0.5 + CounterRandom({seed, static_cast<std::uint64_t>(i), 0}).uniform();
  }
  return Duration(std::llround(times * static_cast<double>(every.count())));
}

int RandomFaults::victim_of(std::int64_t n, int candidates) const {
  CounterRandom random({seed, static_cast<std::uint64_t>(n), 1});
  return static_cast<int>(random.below(static_cast<std::uint64_t>(candidates)));
}

std::vector<Fault> FaultPlan::due(int replica, std::int64_t step, FaultPhase phase) const {
  std::vector<Fault> found;
  for (const Fault& fault : faults) {
    if (fault.replica == replica && fault.step == step && fault.phase == phase)
      found.push_back(fault);
  }
  return found;
}

Result<FaultPlan> parse_faults(const std::vector<std::string>& texts) {
  FaultPlan plan;
  if (texts.size() > faults_max) {
    return fail(ErrorKind::invalid,
                fmt::format("expected at most {} faults, found {}", faults_max, texts.size()));
  }
  for (const std::string& text : texts) {
    std::string_view rest = text;
    const std::string_view name = take_until(rest, ':');
    const auto kind = enum_value<FaultKind>(name);
    if (!kind) {
      return wrong(text,
                   fmt::format("unknown fault \"{}\"; expected one of {}, then a colon",
                               console::printable(name), fmt::join(enum_texts<FaultKind>(), ", ")));
    }
    TESON_TRY(const Arguments arguments, arguments_of(text, rest));
    if (arguments.count("every") > 0) {
      TESON_TRY(RandomFaults random, random_of(text, *kind, arguments));
      plan.random.push_back(random);
      continue;
    }
    TESON_TRY(Fault fault, fault_of(text, *kind, arguments));
    if (contains(plan.faults, fault)) {
      return wrong(text, "the same fault is named twice; each fires once");
    }
    fault.text = text;
    plan.faults.push_back(std::move(fault));
  }
  return plan;
}

std::vector<std::string> to_texts(const FaultPlan& plan) {
  std::vector<std::string> texts;
  for (const Fault& fault : plan.faults) {
    texts.push_back(fmt::format("{}:replica={},step={},phase={}", to_string(fault.kind),
                                fault.replica, fault.step, to_string(fault.phase)));
  }
  for (const RandomFaults& random : plan.random) {
    texts.push_back(fmt::format("{}:every={:.6f}ms,seed={}{}", to_string(random.kind),
                                to_ms(random.every), random.seed,
                                random.count ? fmt::format(",count={}", *random.count) : ""));
  }
  return texts;
}

Result<void> check_faults(const FaultPlan& plan, const Config& config) {
  for (const Fault& fault : plan.faults) {
    if (fault.replica >= config.cluster.replicas) {
      return wrong(
          fault.text,
          fmt::format("there is no replica {}; cluster.replicas is {}, so 0 to {}", fault.replica,
                      config.cluster.replicas, config.cluster.replicas - 1));
    }
    if (fault.step > config.train.steps) {
      return wrong(fault.text, fmt::format("there is no step {}; train.steps is {}", fault.step,
                                           config.train.steps));
    }
  }
  return {};
}

Result<bool> claim_fault(const std::filesystem::path& faults, const Fault& fault,
                         std::int64_t wall_ns) {
  const std::string path = file_of(faults, fault);
  const int made = ::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
  if (made < 0 && errno == EEXIST) return false;
  if (made < 0) return fail_errno("claim fault", path, errno);
  const Fd file(made);
  TESON_TRY_VOID(write_all(file.get(), fmt::format("{}\n", wall_ns), path));
  return true;
}

std::optional<std::int64_t> claimed_at(const std::filesystem::path& faults, const Fault& fault) {
  const auto text = read_file(file_of(faults, fault), 64);
  if (!text || text->empty() || text->back() != '\n') return std::nullopt;
  return parse_number<std::int64_t>(std::string_view(*text).substr(0, text->size() - 1));
}

std::vector<std::string> unfired(const std::filesystem::path& faults, const FaultPlan& plan) {
  std::vector<std::string> texts;
  for (const Fault& fault : plan.faults) {
    if (!file_exists(file_of(faults, fault))) texts.push_back(fault.text);
  }
  return texts;
}

std::string unfired_text(const std::vector<std::string>& texts) {
  return fmt::format("planned, but not injected: {}", fmt::join(texts, " "));
}

}  // namespace teson::job

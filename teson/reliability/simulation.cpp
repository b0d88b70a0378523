#include "teson/reliability/simulation.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>
#include <queue>
#include <utility>
#include <vector>

#include <boost/random/exponential_distribution.hpp>
#include <boost/random/gamma_distribution.hpp>
#include <boost/random/geometric_distribution.hpp>
#include <boost/random/mersenne_twister.hpp>
#include <boost/random/uniform_01.hpp>
#include <boost/random/weibull_distribution.hpp>

#include "teson/reliability/policy.h"

namespace teson::reliability {
namespace {

constexpr double never = std::numeric_limits<double>::infinity();
/// A job that takes so many times its work is given up.
constexpr double patience = 5;
constexpr int runs_max = 100, runs_min = 3;
constexpr std::int64_t failures_enough = 200'000;      // of all runs: then no more begin
constexpr std::int64_t failures_of_a_run = 1'000'000;  // then it is given up

// The standard library's distributions differ from one to the next; Boost's do not.
using Random = boost::random::mt19937_64;

template <typename T>
using Earliest = std::priority_queue<T, std::vector<T>, std::greater<>>;
/// When, and which host or group.
using Event = std::pair<double, int>;

int groups_of(const Job& job, const Strategy& strategy) {
  return (job.hosts - 1) / strategy.group.value_or(job.hosts) + 1;
}

/// The job's speed while so many groups train, which have so many hosts.
double speed_of(const Job& job, const Strategy& strategy, int groups, int hosts) {
  if (!strategy.waves || groups == 0) return static_cast<double>(hosts) / job.hosts;
  const int all = groups_of(job, strategy);
  const double waves = std::round(*strategy.waves * all);
  return std::ceil(waves / all) / std::ceil(waves / groups);
}

/// How long a group takes to get the state from others, while they train or else while they pause.
struct Transfer {
  explicit Transfer(const Strategy& strategy) {
    const double spare = 1 - strategy.load.value_or(0) / 100.0;
    beside = spare > 0 ? strategy.transfer / spare : 0;
    pause = spare > 0 ? 0 : strategy.transfer;
  }
  double beside = 0, pause = 0;
};

/// One simulation, from one event to the next.
class Run {
 public:
  Run(const Job& job, const Strategy& strategy, Random& random);
  Outcome finish();
  std::int64_t failures() const { return failures_; }

 private:
  double speed() const {
    return now_ < still_until_
               ? 0
               : unstalled_ * speed_of(job_, strategy_, groups_training_, training_);
  }
  void pass_until(double instant, double ageing);
  void strike();
  Action lose(int host);
  bool is_foreseen();
  void send_for_repair(double at);
  void come_back();
  int size_of(int group) const { return std::min(group_, hosts_ - group * group_); }

  const Job& job_;
  const Strategy& strategy_;
  Random& random_;
  const int hosts_, group_;
  boost::random::weibull_distribution<double> lifetime_;

  double now_ = 0;
  double age_ = 0;             ///< of the hosts: as long as they could fail
  Earliest<Event> strikes_;    ///< by age, a host each
  std::vector<double> back_;   ///< by group: when it trains again; 0: it does
  Earliest<Event> returns_;    ///< of groups; only those of which back_ says the same hold
  Earliest<double> machines_;  ///< when each of those that stand by, or are repaired, can be had
  int training_;               ///< hosts
  int groups_training_ = groups_of(job_, strategy_);
  const Transfer transfer_{strategy_};
  /// The share of the time that checkpoints leave.
  const double unstalled_ = strategy_.checkpoint > 0
                                ? strategy_.checkpoint / (strategy_.checkpoint + strategy_.stall)
                                : 1;
  double still_until_ = 0;
  double work_ = 0, saved_ = 0;  ///< done, and of it what the newest checkpoint has
  std::int64_t failures_ = 0;
  Outcome outcome_;
};

Run::Run(const Job& job, const Strategy& strategy, Random& random)
    : job_(job),
      strategy_(strategy),
      random_(random),
      hosts_(job.hosts),
      group_(strategy.group.value_or(job.hosts)),
      back_(static_cast<std::size_t>((hosts_ + group_ - 1) / group_)),
      training_(hosts_) {
  const FailureModel& failures = job.failures;
  const double mean = failures.burst / failures.rate;
  const double scale = mean / std::tgamma(1 + 1 / failures.shape);
  lifetime_ = boost::random::weibull_distribution<double>(failures.shape, scale);
  // The hosts have run for a long time: what is left of a lifetime, as seen at any instant.
  boost::random::gamma_distribution<double> longer(1 + 1 / failures.shape);
  boost::random::uniform_01<double> part;
  std::vector<Event> strikes;
  strikes.reserve(static_cast<std::size_t>(hosts_));
  for (int host = 0; host < hosts_; ++host) {
    const double whole = scale * std::pow(longer(random), 1 / failures.shape);
    strikes.emplace_back(part(random) * whole, host);
  }
  strikes_ = Earliest<Event>(std::greater<>(), std::move(strikes));
  for (int i = 0; i < strategy.spares.value_or(0); ++i)
    machines_.push(0);
}

Outcome Run::finish() {
  while (work_ < job_.work) {
    if (now_ > patience * job_.work || failures_ > failures_of_a_run) {
      outcome_.done = false;
      break;
    }
    const double ageing = job_.failures.at_rest ? 1 : speed();
    const double strike = ageing > 0 ? now_ + (strikes_.top().first - age_) / ageing : never;
    const double back = returns_.empty() ? never : returns_.top().first;
    const double moves = now_ < still_until_ ? still_until_ : never;
    const double end = speed() > 0 ? now_ + (job_.work - work_) / speed() : never;
    const double next = std::min({strike, back, moves, end});
    pass_until(next, ageing);
    if (next == end) break;
    if (next == strike) this->strike();
    if (next == back) come_back();
  }
  outcome_.hours = now_;
  outcome_.useful = work_ / now_;
  return outcome_;
}

void Run::pass_until(double instant, double ageing) {
  const double hours = instant - now_, speed = this->speed();
  work_ += speed * hours;
  const double running = speed > 0 ? unstalled_ : 0;
  outcome_.still += (1 - running) * hours;
  outcome_.fewer += (running - speed) * hours;
  age_ += ageing * hours;
  now_ = instant;
}

void Run::strike() {
  const int first = strikes_.top().second;
  age_ = strikes_.top().first;
  strikes_.pop();
  strikes_.emplace(age_ + lifetime_(random_), first);
  int hosts = 1;
  if (job_.failures.burst > 1)
    hosts += boost::random::geometric_distribution<int>(1 / job_.failures.burst)(random_);
  bool resumes = false;
  for (int i = 0; i < std::min(hosts, hosts_); ++i)
    resumes |= lose((first + i) % hosts_) == Action::resume;
  if (!resumes || strategy_.checkpoint == 0) return;
  saved_ = std::max(
      saved_, std::floor((work_ - strategy_.write) / strategy_.checkpoint) * strategy_.checkpoint);
  outcome_.again += work_ - saved_;
  work_ = saved_;
}

// What is done is decided as in a run.
Action Run::lose(int host) {
  ++failures_;
  const int group = host / group_;
  double& back = back_[static_cast<std::size_t>(group)];
  const int others = training_ - (back == 0 ? size_of(group) : 0);
  Situation now{.others = others > 0 ? Others::elsewhere : Others::nobody};
  if (back == 0 && is_foreseen()) {
    now.has_ended = false;
    now.machine_is_sick = true;
    now.has_spare = !strategy_.spares || (!machines_.empty() && machines_.top() <= now_);
    if (decide(now).action == Action::move) {
      if (strategy_.spares) machines_.pop();
      send_for_repair(now_);
      return Action::move;
    }
    now.has_ended = true;
  }
  training_ = others;
  if (back == 0) --groups_training_;
  const double known = now_ + strategy_.detect;
  still_until_ = std::max(still_until_, known);
  now.machine_is_lost = true;
  now.has_spare = !strategy_.spares || (!machines_.empty() && machines_.top() <= known);
  const Action action = decide(now).action;
  // The broken one stands by in its turn.
  send_for_repair(known);
  double machine = known;
  if (strategy_.spares) {
    machine = std::max(machine, machines_.top());
    machines_.pop();
  }
  const double ready =
      machine + strategy_.replace + strategy_.resume + (others > 0 ? transfer_.beside : 0);
  if (ready <= back) return action;
  back = ready;
  returns_.emplace(ready, group);
  return action;
}

bool Run::is_foreseen() {
  const int percent = strategy_.foreseen.value_or(0);
  return percent > 0 && 100 * boost::random::uniform_01<double>()(random_) < percent;
}

void Run::send_for_repair(double at) {
  if (!strategy_.spares) return;
  machines_.push(at +
                 boost::random::exponential_distribution<double>(1 / strategy_.repair)(random_));
}

void Run::come_back() {
  const auto [instant, group] = returns_.top();
  returns_.pop();
  double& back = back_[static_cast<std::size_t>(group)];
  if (back != instant) return;
  back = 0;
  if (training_ > 0) still_until_ = std::max(still_until_, now_ + transfer_.pause);
  training_ += size_of(group);
  ++groups_training_;
}

}  // namespace

double hours_between_failures(const Job& job) {
  return job.failures.burst / (job.failures.rate * job.hosts);
}

double expected_hours(const Job& job, const Strategy& strategy) {
  const int others = groups_of(job, strategy) - 1;
  const double speed =
      speed_of(job, strategy, others, job.hosts - strategy.group.value_or(job.hosts));
  double lost = strategy.detect + (1 - speed) * (strategy.replace + strategy.resume);
  if (const Transfer transfer(strategy); others > 0)
    lost += (1 - speed) * transfer.beside + transfer.pause;
  return job.work * (1 + lost / hours_between_failures(job));
}

Outcome simulate(const Job& job, const Strategy& strategy, std::uint64_t seed) {
  Random random(seed);
  std::vector<double> hours;
  Outcome mean;
  std::int64_t failures = 0;
  for (int run = 0; run < runs_max && (run < runs_min || failures < failures_enough); ++run) {
    Run simulation(job, strategy, random);
    const Outcome outcome = simulation.finish();
    if (!outcome.done) return outcome;
    failures += simulation.failures();
    hours.push_back(outcome.hours);
    mean.hours += outcome.hours;
    mean.still += outcome.still;
    mean.again += outcome.again;
    mean.fewer += outcome.fewer;
  }
  const auto runs = static_cast<double>(hours.size());
  for (double* const sum : {&mean.hours, &mean.still, &mean.again, &mean.fewer})
    *sum /= runs;
  double squares = 0;
  for (const double each : hours)
    squares += (each - mean.hours) * (each - mean.hours);
  mean.useful = job.work / mean.hours;
  mean.error = 1.96 * std::sqrt(squares / (runs - 1) / runs);
  return mean;
}

}  // namespace teson::reliability

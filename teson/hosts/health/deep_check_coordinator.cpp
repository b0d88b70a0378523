#include "teson/hosts/health/deep_check_coordinator.h"

#include <algorithm>
#include <chrono>
#include <ranges>
#include <utility>

#include <fmt/format.h>

namespace teson::hosts {
namespace {

constexpr Duration lost_host_interval = std::chrono::milliseconds(200);
// An expected host counts as missing once no check has begun for this long.
constexpr Duration next_host_wait_max = std::chrono::seconds(30);
// An agent ends a check at its timeout. This much later, the agent itself must be stuck.
constexpr Duration late_answer_max = std::chrono::minutes(1);

}  // namespace

class DeepCheckCoordinator::Observer final : public DeepCheckObserver {
 public:
  explicit Observer(DeepCheckCoordinator& owner) : owner_(&owner), queue_(owner.queue_) {}

  // Once the coordinator is gone, no thread runs what is posted.
  void checked(std::uint64_t ticket, std::uint8_t verdict, const std::string& text) override {
    const DeepCheckResult result{static_cast<DeepCheckResult::Verdict>(verdict), text};
    queue_->post(std::bind_front(&DeepCheckCoordinator::on_result, owner_, ticket, result));
  }

 private:
  DeepCheckCoordinator* const owner_;
  const std::shared_ptr<EventQueue> queue_;
};

DeepCheckCoordinator::DeepCheckCoordinator(actor::System& system, DeepCheck check, int expected,
                                           Events events)
    : check_(std::move(check)),
      expected_(expected),
      events_(std::move(events)),
      observer_(system.host<DeepCheckObserver>("deep_checks", std::make_unique<Observer>(*this))) {
  thread_ = Thread("teson-checks", [this] {
    while (!is_ending_) {
      give_up_on_lost_hosts();
      judge_failures();
      queue_->run_until(now() + lost_host_interval);
    }
  });
}

DeepCheckCoordinator::~DeepCheckCoordinator() {
  queue_->post([this] { is_ending_ = true; });
  thread_.join();
}

void DeepCheckCoordinator::check(const actor::Host& host, std::function<void()> done) {
  queue_->post(std::bind_front(&DeepCheckCoordinator::start, this, host, std::move(done)));
}

void DeepCheckCoordinator::on_recovered(const std::string& host) {
  queue_->post([this, host] {
    if (!blamed_.contains(host)) events_.recovered(host);
  });
}

void DeepCheckCoordinator::start(const actor::Host& host, std::function<void()> done) {
  if (latest_.empty()) events_.say("running the deep check on each host before it is used");
  const bool is_new =
      latest_.insert_or_assign(host.name(), DeepCheckResult::Verdict::unknown).second;
  if (is_new) expects_until_ = now() + next_host_wait_max;
  const std::uint64_t ticket = next_ticket_++;
  running_.emplace(ticket,
                   Request{host, std::move(done), now() + check_.timeout() + late_answer_max});
  // If the agent is gone, give_up_on_lost_hosts ends the request.
  (void)host.spawn<DeepCheckRunner>(fmt::format("deep_check_{}", ticket))
      .cast<&DeepCheckRunner::run>(observer_, ticket, check_.command, check_.timeout_s);
}

void DeepCheckCoordinator::on_result(std::uint64_t ticket, const DeepCheckResult& result) {
  auto entry = running_.extract(ticket);
  if (entry.empty()) return;
  Request& request = entry.mapped();
  const std::string host = request.host.name();
  latest_[host] = result.verdict;
  if (result.verdict == DeepCheckResult::Verdict::failed) {
    request.failure = result.text;
    return unjudged_.push_back(std::move(request));
  }
  if (result.verdict != DeepCheckResult::Verdict::passed) {
    events_.say(fmt::format("the deep check gives no verdict on host '{}': {}", host, result.text));
  } else if (blamed_.erase(host) > 0) {
    events_.recovered(host);
  }
  request.done();
}

void DeepCheckCoordinator::give_up_on_lost_hosts() {
  std::vector<std::uint64_t> lost;
  for (const auto& [ticket, request] : running_)
    if (request.host.is_gone() || now() > request.deadline) lost.push_back(ticket);
  for (const std::uint64_t ticket : lost)
    on_result(ticket, {.text = "the host's agent does not answer"});
}

void DeepCheckCoordinator::judge_failures() {
  const bool awaits_hosts = std::ssize(latest_) < expected_ && now() < expects_until_;
  if (unjudged_.empty() || !running_.empty() || awaits_hosts) return;
  const auto verdicts = std::views::values(latest_);
  const auto passed = std::ranges::count(verdicts, DeepCheckResult::Verdict::passed);
  const auto failed = std::ranges::count(verdicts, DeepCheckResult::Verdict::failed);
  if (failed > passed) {
    events_.say(fmt::format(
        "the deep check fails on {} of {} hosts and passes on {}, so suspect the check; no host is "
        "blamed for it. On '{}': {}",
        failed, latest_.size(), passed, unjudged_.front().host.name(), unjudged_.front().failure));
  } else {
    for (const Request& request : unjudged_) {
      blamed_.insert(request.host.name());
      events_.failed(request.host.name(), "it failed the deep check with " + request.failure);
    }
  }
  for (const Request& request : std::exchange(unjudged_, {}))
    request.done();
}

HealthWatch::Events with_deep_check(HealthWatch::Events events,
                                    const std::weak_ptr<DeepCheckCoordinator>& coordinator,
                                    Instant checks_from) {
  events.examined = [coordinator, checks_from, use = events.examined](const actor::Host& host) {
    if (now() < checks_from) return use(host);
    if (const auto living = coordinator.lock()) living->check(host, std::bind_front(use, host));
  };
  events.recovered = [coordinator](const std::string& host) {
    if (const auto living = coordinator.lock()) living->on_recovered(host);
  };
  return events;
}

}  // namespace teson::hosts

#include "teson/torchrun/supervisor.h"

#include <algorithm>
#include <chrono>
#include <deque>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/lines.h"
#include "teson/torchrun/group_supervisor.h"

namespace teson::torchrun {
namespace {

constexpr Duration farewell_max = std::chrono::seconds(2);
// Waking up for each report costs more than reading it, so a large job's reports are batched.
constexpr int gathering_ranks_min = 1024;
constexpr Duration gathering_time = std::chrono::milliseconds(5);
constexpr int backlog_pieces_max = 128;  // of up to 64 KB

// Counts the pieces that wait for the controller's thread. Threads: any.
class Backlog {
 public:
  // Waits for room, and returns false once it is closed.
  bool add() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [this] { return is_closed_ || pieces_ < backlog_pieces_max; });
    ++pieces_;
    return !is_closed_;
  }
  void remove() {
    const std::lock_guard lock(mutex_);
    --pieces_;
    changed_.notify_one();
  }
  void close() {
    const std::lock_guard lock(mutex_);
    is_closed_ = true;
    changed_.notify_one();
  }

 private:
  Mutex mutex_;
  Condition changed_;
  int pieces_ = 0;
  bool is_closed_ = false;
};

using Messages = std::shared_ptr<std::vector<nlohmann::json>>;

// Parses the nodes' reports on its own thread. Each keeper awaits a reply, so a full backlog holds
// up the nodes.
class Listener final : public NodeObserver {
 public:
  using Handler = std::function<void(std::uint64_t, std::int32_t, const Messages&)>;
  Listener(std::shared_ptr<Backlog> backlog, Handler handler)
      : backlog_(std::move(backlog)), handler_(std::move(handler)) {}
  void heard(std::uint64_t instance, std::int32_t node, const std::string& lines) override {
    const auto messages = std::make_shared<Messages::element_type>();
    for (std::string_view rest = lines; !rest.empty();)
      if (auto json = parse_json(take_line(rest))) messages->push_back(std::move(*json));
    if (backlog_->add()) handler_(instance, node, messages);
    recent_.push_back(messages);
    if (std::ssize(recent_) / 2 > backlog_pieces_max) recent_.pop_front();
  }

 private:
  std::shared_ptr<Backlog> backlog_;
  Handler handler_;
  std::deque<Messages> recent_;  // so that this thread frees them too
};

class JobSupervisor final : public controller::Supervisor {
 public:
  JobSupervisor(controller::Parts& parts, controller::MeshWorkers& workers,
                hosts::EventQueue& queue, JobProgress progress)
      : job_{.parts = parts, .workers = workers, .progress = std::move(progress)},
        listener_(workers.system().host<NodeObserver>(
            "nodes",
            std::make_unique<Listener>(backlog_, queue.relay(&JobSupervisor::on_messages, this)))) {
    for (int replica = 0; replica < run_.config.cluster.replicas; ++replica)
      groups_.emplace_back(job_, replica);
    parts_.groups.stacks().ask_with([this] { return ask_for_stacks(); });
  }
  ~JobSupervisor() override { backlog_->close(); }

  bool has_replica_groups() const override { return job_.progress.settings.uses_torchft; }
  void tick() override;
  Instant deadline() const override { return next_poll_; }
  void on_signal(int signal) override;
  void finish() override;

 private:
  void on_messages(std::uint64_t instance, int node, const Messages& messages);
  controller::StackSurvey::Calls ask_for_stacks();
  void end_if_complete();

  SharedJob job_;
  controller::Parts& parts_ = job_.parts;
  const controller::RunContext& run_ = parts_.context;
  const std::shared_ptr<Backlog> backlog_ = std::make_shared<Backlog>();
  const actor::ActorRef<NodeObserver> listener_;
  std::deque<GroupSupervisor> groups_;
  Instant next_poll_{};
};

void JobSupervisor::on_messages(std::uint64_t instance, int node, const Messages& messages) {
  backlog_->remove();
  const controller::Group* const group = parts_.groups.find(instance);
  if (group == nullptr || parts_.stops.has_ended()) return;
  for (const nlohmann::json& json : *messages) {
    JsonFields message(json);
    groups_[group->replica].on_message(node, message);
  }
}

// The survey counts the ranks in the order of these calls.
controller::StackSurvey::Calls JobSupervisor::ask_for_stacks() {
  controller::StackSurvey::Calls ranked;
  for (auto& [worker, call] : job_.workers.ask_for_stacks()) {
    const int node = worker % run_.shards();
    const int rank = groups_[worker / run_.shards()].nodes().node_rank(node);
    ranked.emplace(worker - node + rank, std::move(call));
  }
  return ranked;
}

void JobSupervisor::on_signal(int signal) {
  if (signal != SIGUSR1 && signal != SIGUSR2) {
    job_.stop_signal = signal;
    return;
  }
  for (GroupSupervisor& group : groups_)
    group.pass_on(signal);
}

void JobSupervisor::tick() {
  // At random instants, or the polls might always meet the same phase of a step.
  const bool polls = now() >= next_poll_;
  if (polls)
    next_poll_ = now() + Stalls::tick_interval * static_cast<int>(50 + entropy64() % 101) / 100;
  if (!job_.workers.exist() || parts_.stops.has_ended()) return;
  if (!job_.links) job_.links = job_.workers.mesh().spawn<NodeLink>("node", listener_);
  for (GroupSupervisor& group : groups_)
    group.tick(polls);
  if (std::ssize(groups_) * groups_.front().world_size() >= gathering_ranks_min)
    sleep_for(gathering_time);
  if (!parts_.stops.is_stopping()) return end_if_complete();
  if (std::ranges::none_of(groups_, &GroupSupervisor::holds_up_stop))
    parts_.stops.end_at_once({.kind = job::EndKind::stopped});
}

// A group that came back after the others have finished would train again, alone.
void JobSupervisor::end_if_complete() {
  std::int64_t step = 0;
  for (const int replica : job_.completed)
    step = std::max(step, groups_[replica].step());
  if (job_.completed.size() < groups_.size()) {
    if (step == 0 || std::ranges::any_of(groups_, &GroupSupervisor::has_joined)) return;
    const std::string absence = fmt::format("only {} of {} groups took part in the end",
                                            job_.completed.size(), groups_.size());
    if (job_.progress.history.highest_saved_step() < step)
      return parts_.stops.end(
          {.reason = fmt::format("{}, and none has saved the last step, {}, so the result may be "
                                 "missing. Let the group with participating_rank() 0 save that "
                                 "step, and repeat the command",
                                 absence, step),
           .step = step});
    run_.journal.warning(job::Topic::not_checked, absence + ", but the last step is saved");
  }
  // A repeated command that finds nothing left to train has the earlier session's result.
  std::string& difference = job_.progress.history.notes.group_difference;
  if (job_.audit.has_compared()) {
    difference = job_.audit.latest_difference().value_or("");
    job_.progress.record_notes(/*is_durable=*/true);
  }
  if (!difference.empty() && groups_.size() > 1 && job_.progress.settings.audits_groups)
    return parts_.stops.end({.reason = fmt::format("the groups have trained apart: {}. {}",
                                                   difference, GroupAudit::remedy),
                             .step = step});
  parts_.stops.end({.kind = job::EndKind::completed, .step = step});
}

void JobSupervisor::finish() {
  if (!run_.hosts.has_local_agent) return;
  const bool is_done =
      parts_.stops.outcome().kind == job::EndKind::completed || parts_.stops.time_is_over();
  const auto hosts = job_.workers.system().wait_hosts(job_.workers.host_names().size(), now());
  for (std::size_t each = 0; hosts && each < hosts->size(); ++each)
    (void)hosts->host(each)
        .spawn<JobEnd>("end")
        .within(farewell_max)
        .call<&JobEnd::ended>(is_done ? 0 : 1)
        .wait();
}

}  // namespace

Result<std::unique_ptr<controller::Supervisor>> open_supervisor(
    controller::Parts& parts, controller::MeshWorkers& workers, hosts::EventQueue& queue,
    const controller::Supervisor::Reports& reports) {
  TESON_TRY(JobProgress progress, JobProgress::open(parts.context, reports));
  return std::make_unique<JobSupervisor>(parts, workers, queue, std::move(progress));
}

}  // namespace teson::torchrun

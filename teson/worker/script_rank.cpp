#include "teson/worker/script_rank.h"

#include <utility>

#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/checkpoint/fork.h"
#include "teson/net/address.h"

namespace teson::worker {
namespace {

constexpr std::chrono::seconds first_contact_max(25);

// The controller no longer watches a worker that has joined, and the lighthouse does not yet.
Result<void> wait_for_contact(const quorum::MemberClient& member, const std::string& address) {
  const Instant deadline = now() + first_contact_max;
  while (!member.connected() && !member.fenced()) {
    if (now() > deadline)
      return fail(ErrorKind::failed, "cannot reach the lighthouse at " + address);
    sleep_for(quorum::Uplink::retry_first);
  }
  return {};
}

}  // namespace

ScriptRank::ScriptRank(checkpoint::Disk* disk, std::function<Duration()> work)
    : work_(std::move(work)) {
  if (const auto status = process_.attach()) exit_at_once(*status);
  if (disk != nullptr) process_.disk = disk;
  activity_.emplace(process_.proc->loop(), work_, [this] { process_.tell_starting(false); });
  if (const auto opened = process_.open_links(); !opened) exit(opened.error());
  process_.open_checkpoints();
}

Result<train::SavedState> ScriptRank::join(const Parts& parts) {
  train::Links& links = *process_.links;
  train::StartingPoint& start = process_.start;
  TESON_TRY_VOID(links.compare_engines(parts.execution_class));
  const bool crosses_hosts = order().socket_folder.empty() && World::current() == nullptr;
  replica_.emplace(config(), links.group(), parts.arrays, parts.script,
                   crosses_hosts ? net::Cipher(process_.secret) : net::Cipher());
  clean_up_ = parts.clean_up;
  process_.origin.parameters = parts.parameters;
  process_.origin.execution_class = parts.execution_class;
  replica_->state().chain = start.plan_hash =
      hash64(parts.execution_class, job::plan_hash(config()));
  start.has_state = !order().others_train;
  train::SavedState own;
  if (start.has_state) {
    TESON_TRY(auto checkpoint, process_.newest_checkpoint());
    if (checkpoint) {
      begins_branch_ = checkpoint->meta().counters.contains(checkpoint::branch_counter);
      TESON_TRY(own, replica_->load(std::move(*checkpoint)));
    }
  }
  start.step = replica_->state().step;
  start.chain = replica_->state().chain;

  net::Loop& loop = process_.proc->loop();
  TESON_TRY(const auto lighthouse, net::Address::parse(order().lighthouse));
  TESON_TRY(auto options, process_.trainer_options(parts.flip_bit));
  const int waves = config().batch.lanes / config().cluster.shards;
  TESON_TRY_VOID(links.join_quorum(loop, lighthouse, quorum::Mode::exact, waves, start));
  rounds_.emplace(*replica_, links.membership(), std::move(options),
                  [&links](const quorum::EpochRecord& record, int rank) {
                    return links.connect(record, rank, train::Among::holders);
                  });
  rounds_->save_at(order().save_step);
  of_group_.emplace(links.group());
  const auto work = [this] { return work_() + of_group_->heard(); };
  const auto tell = [this] {
    replica_->note_activity();
    of_group_->tell_first_rank();
  };
  activity_.emplace(loop, work, tell, StartReports::Children::busy);
  process_.tell_starting(true);
  process_.control->begin(links);
  // The user's own lighthouse may come later.
  if (links.member() != nullptr && config().cluster.lighthouse.empty())
    TESON_TRY_VOID(wait_for_contact(*links.member(), order().lighthouse));
  TESON_TRY(auto others, rounds_->begin());
  begins_branch_ &= others.empty();
  return others.empty() ? own : others;
}

void ScriptRank::print(const job::PrintedLine& line) const {
  (void)process_.observer().cast<&job::RunObserver::printed>(line);
}

void ScriptRank::report_validation_loss(double loss) const {
  (void)process_.observer().cast<&job::RunObserver::evaluated>(step(), loss);
}

void ScriptRank::report_service(const job::ServiceReport& report) const {
  (void)process_.observer().cast<&job::RunObserver::served>(report);
}

job::StepRange ScriptRank::steps_to_profile() {
  if (auto wanted = process_.control->take_profile())
    profiler_.emplace(*process_.proc, order(), *wanted);
  return profiler_ ? profiler_->steps() : job::StepRange{};
}

void ScriptRank::report_profile(std::int64_t step, profile::Recording recording) {
  profile::nest(recording);
  profiler_->send({.step = step,
                   .replicas = rounds_->replicas(),
                   .is_complete = true,
                   .recording = std::move(recording)});
}

void ScriptRank::report_exception(const std::string& cause) const {
  if (!rounds_ || rounds_->stopped()) return;
  (void)process_.observer().cast<&job::RunObserver::raised>(order().replica,
                                                            rounds_->boundary_step(), cause);
}

void ScriptRank::exit(const Error& error) {
  // However a rehearsal ends, the stop before it stands.
  const bool has_stopped = rounds_ && rounds_->stopped();
  if (has_stopped) {
    (void)process_.observer().cast<&job::RunObserver::finished>(*rounds_->stopped());
    while (!process_.control->stopping())
      sleep_for(std::chrono::milliseconds(10));
  }
  process_.control->end();
  if (has_stopped || (process_.control->stopping() && train::is_interruption(error.kind))) {
    process_.writer.reset();
    if (const auto clean_up = std::exchange(clean_up_, {})) clean_up();
    process_.proc->wait();
    exit_at_once(0);
  }
  if (rounds_ && rounds_->has_taken_last_step()) process_.writer.reset();  // finishes its write
  log_error("worker", "{}", error.message);
  process_.tell_failure(error);
  exit_at_once(1);
}

}  // namespace teson::worker

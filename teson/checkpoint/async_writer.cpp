#include "teson/checkpoint/async_writer.h"

#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "teson/base/thread.h"

namespace teson::checkpoint {

struct AsyncWriter::State {
  State(const Store& store_, std::size_t keep_, Callback callback_, WriteTeam team_,
        Annotate annotate_)
      : store(store_),
        keep(keep_),
        callback(std::move(callback_)),
        team(std::move(team_)),
        annotate(std::move(annotate_)) {}

  void run();
  void fill();
  Outcome write();

  const Store& store;
  const std::size_t keep;
  const Callback callback;
  const WriteTeam team;
  const Annotate annotate;

  mutable Mutex mutex;
  Condition changed;
  // Under the mutex. While `in_flight`, meta and copy belong to the thread.
  bool in_flight = false;
  bool ending = false;
  std::optional<Outcome> last;

  Meta meta;
  StateCopy copy;
  Thread thread;
};

// After an error the write still runs, and fails, since the others of the team wait for this one.
void AsyncWriter::State::fill() {
  const auto filled = copy.fill ? copy.fill() : Result<void>();
  if (filled) return;
  for (Section& section : copy.sections)
    section.source = Source{section.size(), [filled](std::uint64_t, auto) { return filled; }};
}

Outcome AsyncWriter::State::write() {
  const Instant begin = now();
  fill();
  std::uint64_t bytes = 0;
  for (const Section& section : copy.sections)
    bytes += section.size();
  const bool leads = team.rank == 0;
  if (leads && annotate) annotate(meta);
  // Where this fails the write does too, and says why. All of a team have about as much.
  const auto room = leads ? store.make_room(bytes * static_cast<std::uint64_t>(team.size))
                          : std::vector<std::filesystem::path>();
  Outcome outcome{.id = {meta.incarnation, meta.step},
                  .written = store.write(meta, copy.sections, {}, team),
                  .tidied = {},
                  .removed_early = room.value_or(std::vector<std::filesystem::path>()),
                  .seconds = 0.0};
  // Its writers have verified the new one.
  if (leads && outcome.written)
    outcome.tidied = store.remove_old(keep, Verify::sizes).map([](const auto&) {});
  outcome.seconds = to_seconds(now() - begin);
  return outcome;
}

void AsyncWriter::State::run() {
  std::unique_lock lock(mutex);
  while (true) {
    changed.wait(lock, [&] { return in_flight || ending; });
    if (!in_flight) return;
    lock.unlock();
    Outcome outcome = write();
    if (callback && team.rank == 0) callback(outcome);
    lock.lock();
    last = std::move(outcome);
    in_flight = false;
    changed.notify_all();
  }
}

AsyncWriter::AsyncWriter(const Store& store, std::size_t keep, Callback callback, WriteTeam team,
                         Annotate annotate)
    : state_(std::make_unique<State>(store, keep, std::move(callback), std::move(team),
                                     std::move(annotate))) {
  state_->thread = Thread("teson-writer", [state = state_.get()] { state->run(); });
}

AsyncWriter::~AsyncWriter() {
  {
    const std::lock_guard lock(state_->mutex);
    state_->ending = true;
  }
  state_->changed.notify_all();
  state_->thread.join();
}

Result<void> AsyncWriter::start(Meta meta, StateCopy state) {
  TESON_TRY_VOID(is_free());
  // Only the owner starts, so nothing is in flight here.
  state_->copy = std::move(state);
  state_->meta = std::move(meta);
  {
    const std::lock_guard lock(state_->mutex);
    state_->in_flight = true;
  }
  state_->changed.notify_all();
  return {};
}

StateCopy AsyncWriter::take_memory() {
  if (!is_free()) return {};
  StateCopy copy = std::exchange(state_->copy, {});
  copy.clear();
  return copy;
}

Result<void> AsyncWriter::is_free() const {
  const std::lock_guard lock(state_->mutex);
  if (!state_->in_flight) return {};
  return fail(ErrorKind::overloaded,
              "the previous checkpoint is still being written: wait for it, or take checkpoints "
              "less often");
}

Result<void> AsyncWriter::wait(std::optional<Duration> timeout) {
  std::unique_lock lock(state_->mutex);
  const auto idle = [&] { return !state_->in_flight; };
  if (!timeout) {
    state_->changed.wait(lock, idle);
  } else if (!state_->changed.wait_for(lock, *timeout, idle)) {
    return fail(ErrorKind::timed_out, "the checkpoint in flight was not written in time");
  }
  return {};
}

std::optional<Outcome> AsyncWriter::last() const {
  const std::lock_guard lock(state_->mutex);
  return state_->last;
}

}  // namespace teson::checkpoint

#include "teson/actor/internal/actor_table.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/contains.h"

namespace teson::actor::detail {

Result<void> ActorTable::add(std::uint64_t id,
                             const std::function<std::shared_ptr<LocalActor>()>& make) {
  std::lock_guard lock(mutex_);
  if (closed_) return fail(ErrorKind::aborted, "the process is ending");
  if (actors_.contains(id)) {
    return fail(ErrorKind::invalid,
                fmt::format("expected a new actor number, found {} in use", id));
  }
  actors_.emplace(id, make());
  return {};
}

Result<void> ActorTable::push(Envelope envelope, bool in_place) {
  std::shared_ptr<LocalActor> actor;
  {
    std::lock_guard lock(mutex_);
    if (closed_) return fail(ErrorKind::aborted, "the process is ending");
    if (const auto found = actors_.find(envelope.actor); found != actors_.end())
      actor = found->second;
  }
  if (actor && envelope.stop) retire(envelope.actor);
  if (actor) return actor->push(std::move(envelope), in_place);
  return fail(ErrorKind::invalid, fmt::format("no actor {} was spawned there", envelope.actor));
}

void ActorTable::retire(std::uint64_t id) {
  std::vector<std::shared_ptr<LocalActor>> freed;
  {
    std::lock_guard lock(mutex_);
    if (!actors_.contains(id) || contains(stopped_, id)) return;
    stopped_.push_back(id);
    std::erase_if(stopped_, [&](std::uint64_t old) {
      if (stopped_.size() - freed.size() <= stopped_max || !actors_.at(old)->finished())
        return false;
      freed.push_back(actors_.extract(old).mapped());
      return true;
    });
  }
  for (const auto& actor : freed)
    actor->stop();
}

std::vector<ActorSnapshot> ActorTable::snapshots() const {
  std::vector<ActorSnapshot> list;
  std::lock_guard lock(mutex_);
  for (const auto& [id, actor] : actors_)
    list.push_back(actor->snapshot());
  return list;
}

void ActorTable::add_to(TraceReport& report) const {
  std::lock_guard lock(mutex_);
  for (const auto& [id, actor] : actors_) {
    if (const auto running = actor->running()) report.events.push_back(*running);
    report.actors.push_back(actor->traced());
  }
}

void ActorTable::close() {
  decltype(actors_) ending;
  {
    std::lock_guard lock(mutex_);
    closed_ = true;
    ending.swap(actors_);
  }
  for (const auto& [id, actor] : ending)
    actor->stop();
}

}  // namespace teson::actor::detail

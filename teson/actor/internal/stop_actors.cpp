// How an owner ends actors while their processes live on.

#include <utility>

#include "teson/actor/internal/mesh_state.h"
#include "teson/actor/internal/node.h"
#include "teson/actor/internal/read_request.h"
#include "teson/actor/internal/wire.h"
#include "teson/actor/reduce.h"
#include "teson/base/clock.h"

namespace teson::actor::detail {

Result<void> Targets::stop() const {
  return mesh->stop_actors(*this);
}

Result<void> MeshState::stop_actors(const Targets& targets) {
  BegunCall begun;
  {
    std::lock_guard lock(mutex_);
    if (stopped_) return {};
    for (const std::size_t rank : targets.region.ranks_list())
      targets.stopped->insert(rank);
    std::erase_if(recipes_, [](const Recipe& recipe) {
      return recipe.stopped->size() == recipe.region.ranks();
    });
    begun = BegunCall::to(runtime_, procs_locked(targets.region), now() + targets.deadline);
  }
  begun.send(net::Payload(net::encode(StopActor{targets.actor, begun.pending->id()})),
             Kind::stop_actor);
  auto replies = Call<void>(begun.pending).wait();
  for (auto& reply : replies) {
    // An actor whose process is dead counts as stopped.
    if (!reply && reply.error().kind == ErrorKind::disconnected) reply = {};
  }
  if (const auto failure = failure_of(replies)) return fail(failure->in("stopping actors"));
  return {};
}

Result<void> Node::stop_hosted(std::uint64_t proc, std::uint64_t actor, Duration deadline) {
  if (proc != self_) {
    return fail(ErrorKind::invalid,
                "expected an actor that this process hosts, found one of {}; an actor "
                "of a mesh is stopped by ActorMesh::stop",
                routes_.where(proc));
  }
  const auto pending = pending_->begin({self_}, now() + deadline);
  const auto taken =
      actors_.push({.from = self_, .call = pending->id(), .actor = actor, .stop = true}, false);
  if (!taken) return {};  // it has ended before
  pending->wait();
  return decode_reply<void>(*pending->take(0));
}

void Node::receive_stop_actor(std::uint64_t from, const net::Buffer& payload) {
  const auto request = read_request<StopActor>(from, payload.bytes(), "request to stop an actor");
  if (!request) return;
  const auto taken = actors_.push(
      {.from = from, .call = request->call, .actor = request->actor, .stop = true}, false);
  if (taken) return;
  // It has ended before.
  reply(from, request->call, reply_of(Result<void>()));
}

}  // namespace teson::actor::detail

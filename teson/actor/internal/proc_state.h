#pragma once

// The insides of a Proc.

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "teson/actor/internal/node.h"
#include "teson/actor/internal/wire.h"
#include "teson/actor/proc.h"
#include "teson/base/clock.h"
#include "teson/base/log.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/net/channel.h"
#include "teson/net/loop.h"
#include "teson/net/resumption.h"

namespace teson::actor {

struct Proc::State {
  /// What may arrive between attach and start.
  static constexpr std::size_t held_messages_max = 16384;
  /// Where the numbers of actors begin that a child starts itself: far from those its parent
  /// counts.
  static constexpr std::uint64_t first_own_actor = std::uint64_t{1} << 63;
  /// Beats of the owner that may be missed.
  static constexpr int silent_beats_max = 5;

  /// `dial`: how to reach the owner again, where the connection may be cut.
  State(net::Loop& its_loop, std::shared_ptr<net::Channel> owner, std::optional<net::Dial> dial,
        std::uint64_t self, ProcContext place, const AttachOptions& attach_options)
      : options(attach_options),
        context(std::move(place)),
        loop(its_loop),
        channel(std::move(owner)),
        node(self, context, first_own_actor, attach_options.mailbox,
             {.actor_failed = [this](const ActorFailure& failure) { climb(failure); },
              .undelivered = detail::log_undelivered,
              .stop_asked = [this] { stop(StopReason::asked); }}),
        resumption(its_loop, std::move(dial)) {}

  /// The owner's. A socket to the parent ends with it.
  void set_heartbeat(Duration interval) {
    if (channel->peer().family() == net::Address::Family::tcp) heartbeat = interval;
  }

  void on_message(net::Message message) {
    if (message.kind == static_cast<std::uint16_t>(detail::Kind::ping)) {
      channel->send_note(static_cast<std::uint16_t>(detail::Kind::pong), {});
      return;
    }
    // What can be seen is told by this thread, and before there are actors.
    if (started || message.kind == static_cast<std::uint16_t>(detail::Kind::inspect))
      return node.receive(detail::owner_proc, std::move(message));
    if (held.size() < held_messages_max) return held.push_back(std::move(message));
    log_error("actor", "more than {} messages came from the parent before Proc::start: giving up",
              held_messages_max);
    channel->close();
  }

  /// What an actor dies of that this process hosts is for its owner to deal with.
  void climb(const ActorFailure& failure) {
    const detail::ActorFailed failed{failure.actor, failure.name, failure.error};
    (void)node.routes().send(detail::owner_proc, detail::Kind::actor_failed,
                             net::Payload(net::encode(failed)));
  }

  void start() {
    started = true;
    for (auto& message : held)
      node.receive(detail::owner_proc, std::move(message));
    held.clear();
  }

  /// Where the connection may break without an end: the owner is gone if it is silent.
  void watch_owner() {
    if (heartbeat <= Duration::zero()) return;
    const auto before = std::exchange(received, channel->progress().received);
    silent_beats = received > before ? 0 : silent_beats + 1;
    if (silent_beats >= silent_beats_max) {
      log_error("actor", "the owner has been silent for {:.1f} s: it counts as gone",
                silent_beats * to_seconds(heartbeat));
      return channel->close();
    }
    owner_watch = loop.after(heartbeat, [this] { watch_owner(); });
  }

  void on_closed(const Error& error) {
    owner_watch.cancel();
    resumption.cancel();
    if (error.kind == ErrorKind::invalid)
      log_error("actor", "the connection to the owner has ended: {}", error.message);
    node.lose_owner(error.in("the parent process"));
    // What user threads do may never end: this process does. The I/O thread is not theirs.
    if (orphan_grace) hard_end = loop.after(*orphan_grace, [] { exit_at_once(orphan_exit_code); });
    stop(StopReason::parent_gone);
  }

  void stop(StopReason why) {
    std::function<void(StopReason)> tell;
    {
      std::lock_guard lock(mutex);
      // Asked first, then orphaned, is still told once.
      if (!reason) tell = told;
      reason = why;
    }
    changed.notify_all();
    if (tell) tell(why);
  }

  const AttachOptions options;
  const ProcContext context;
  std::optional<Duration> orphan_grace;  ///< none: it lives on without its owner
  Duration heartbeat{};
  net::Loop& loop;
  std::shared_ptr<net::Channel> channel;
  detail::Node node;
  net::Timer hard_end;
  net::Timer owner_watch;
  net::Resumption resumption;      ///< loop's thread
  int silent_beats = -1;           ///< loop's thread; at the start it was heard
  std::uint64_t received = 0;      ///< loop's thread; bytes until the last beat
  bool started = false;            ///< loop's thread
  std::vector<net::Message> held;  ///< loop's thread; what came before start
  Mutex mutex;
  Condition changed;
  std::optional<StopReason> reason;
  std::function<void(StopReason)> told;
  std::unique_ptr<net::Loop> own_loop;  ///< none: another's
};

}  // namespace teson::actor

#include "teson/sim/network.h"

#include <algorithm>
#include <cerrno>
#include <iterator>
#include <utility>

#include <sys/socket.h>

#include "teson/base/check.h"
#include "teson/sim/draw.h"

namespace teson::sim {

namespace {

constexpr std::size_t pieces_max = 64;

}  // namespace

Network::Network(CounterRandom& random, NetworkOptions options)
    : random_(random), options_(options), epoll_(::epoll_create1(EPOLL_CLOEXEC)) {
  TESON_CHECK(epoll_, errno);
}

void Network::join(End first, End second) {
  Connection& connection =
      connections_.emplace_back(Connection{.ends = {std::move(first), std::move(second)}});
  for (std::size_t from = 0; from < 2; ++from) {
    const auto hold = holds_.find({connection.ends[from].host, connection.ends[1 - from].host});
    if (hold != holds_.end()) connection.directions[from].held_until = hold->second;
  }
  watch(connection);
}

// An end of which nothing is wanted must not be watched: that it is closed would be told again and
// again.
void Network::watch(Connection& connection) {
  for (std::size_t i = 0; i < 2; ++i) {
    Direction& out = connection.directions[i];
    const bool reads = !out.ended && out.pieces.size() < pieces_max;
    const bool writes = connection.directions[1 - i].blocked;
    const std::uint32_t wanted = (reads ? EPOLLIN : 0U) | (writes ? EPOLLOUT : 0U);
    const std::uint32_t before = std::exchange(connection.watched[i], wanted);
    if (wanted == before) continue;
    epoll_event event{.events = wanted, .data = {.ptr = &out}};
    const int change = before == 0 ? EPOLL_CTL_ADD : wanted == 0 ? EPOLL_CTL_DEL : EPOLL_CTL_MOD;
    TESON_CHECK(::epoll_ctl(epoll_.get(), change, connection.ends[i].fd.get(), &event) == 0, errno);
  }
}

// The process may still have a copy of a descriptor, so that to close it is not enough.
Network::Place Network::end(Place connection) {
  for (std::size_t i = 0; i < 2; ++i) {
    if (connection->watched[i] != 0)
      ::epoll_ctl(epoll_.get(), EPOLL_CTL_DEL, connection->ends[i].fd.get(), nullptr);
  }
  return connections_.erase(connection);
}

void Network::process_ended(int process) {
  for (auto& connection : connections_) {
    for (std::size_t i = 0; i < 2; ++i) {
      // Its end is not closed by itself: what is dead closes nothing.
      if (connection.ends[i].process == process) connection.directions[i].sender_gone = true;
    }
  }
}

bool Network::is_between(const Connection& connection, int host, int other) {
  const auto& [first, second] = connection.ends;
  return (first.host == host && second.host == other) ||
         (first.host == other && second.host == host);
}

void Network::hold_one_way(int from, int to, Instant until) {
  holds_[{from, to}] = until;
  for (auto& connection : connections_) {
    for (std::size_t i = 0; i < 2; ++i) {
      Instant& held = connection.directions[i].held_until;
      if (connection.ends[i].host == from && connection.ends[1 - i].host == to)
        held = std::max(held, until);
    }
  }
}

void Network::cut(int host, int other) {
  for (auto at = connections_.begin(); at != connections_.end();)
    at = is_between(*at, host, other) ? end(at) : std::next(at);
}

void Network::silence(int host) {
  for (auto& connection : connections_) {
    if (connection.between_hosts() &&
        (connection.ends[0].host == host || connection.ends[1].host == host))
      connection.silent = true;
  }
}

Instant Network::next_due() const {
  Instant next = Instant::max();
  for (const auto& connection : connections_) {
    if (connection.silent) continue;
    for (const auto& direction : connection.directions) {
      if (direction.blocked) continue;
      if (!direction.pieces.empty()) {
        next = std::min(next, std::max(direction.pieces.front().due, direction.held_until));
      } else if (direction.ended) {
        next = std::min(next, std::max(direction.last_due, direction.held_until));
      }
    }
  }
  return next;
}

void Network::find_readable() {
  if (connections_.empty()) return;
  events_.resize(2 * connections_.size());
  const int count = ::epoll_wait(epoll_.get(), events_.data(), static_cast<int>(events_.size()), 0);
  for (int i = 0; i < count; ++i)
    static_cast<Direction*>(events_[static_cast<std::size_t>(i)].data.ptr)->readable = true;
}

void Network::step(Instant now) {
  find_readable();
  for (auto at = connections_.begin(); at != connections_.end();) {
    for (std::size_t from = 0; from < 2; ++from) {
      const Direction& direction = at->directions[from];
      if (direction.readable || direction.sender_gone) read(*at, from, now);
    }
    bool over = false;
    for (std::size_t from = 0; from < 2 && !at->silent; ++from) {
      const Direction& direction = at->directions[from];
      if (now < direction.held_until) continue;
      write(*at, from, now);
      // Nobody of ours closes one half: what ends one direction ends both.
      over |= direction.ended && direction.pieces.empty() && now >= direction.last_due;
    }
    if (!over) watch(*at);
    at = over ? end(at) : std::next(at);
  }
}

Duration Network::delay() {
  const bool slow = random_.uniform() < options_.slow_share;
  return draw(random_, slow ? options_.slow_max : options_.delay_max);
}

void Network::read(Connection& connection, std::size_t from, Instant now) {
  Direction& out = connection.directions[from];
  out.readable = false;
  while (!out.ended && out.pieces.size() < pieces_max) {
    const ssize_t got =
        ::recv(connection.ends[from].fd.get(), room_.get(), piece_bytes_max, MSG_DONTWAIT);
    const bool nothing = got < 0 && (errno == EAGAIN || errno == EINTR);
    if (nothing && !out.sender_gone) return;
    out.last_due = std::max(out.last_due, now + delay());
    if (got <= 0) {
      out.ended = true;
      return;
    }
    Piece piece{.due = out.last_due, .bytes = {room_.get(), room_.get() + got}};
    if (tap_) tap_(connection.ends[from].process, connection.ends[1 - from].process, piece.bytes);
    if (connection.between_hosts() && options_.damage_share > 0 &&
        random_.uniform() < options_.damage_share) {
      damage(out, std::move(piece));
    } else {
      out.pieces.push_back(std::move(piece));
    }
  }
}

void Network::damage(Direction& direction, Piece piece) {
  switch (random_.below(4)) {
    case 0:
      return;
    case 1:
      direction.pieces.push_back(piece);
      break;
    case 2:
      if (!direction.pieces.empty()) std::swap(direction.pieces.back().bytes, piece.bytes);
      break;
    default:
      piece.bytes[random_.below(piece.bytes.size())] ^= std::byte{1};
  }
  direction.pieces.push_back(std::move(piece));
}

void Network::write(Connection& connection, std::size_t from, Instant now) {
  Direction& out = connection.directions[from];
  out.blocked = false;
  while (!out.pieces.empty() && out.pieces.front().due <= now) {
    auto& bytes = out.pieces.front().bytes;
    const ssize_t sent = ::send(connection.ends[1 - from].fd.get(), bytes.data(), bytes.size(),
                                MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0 && (errno == EAGAIN || errno == EINTR)) {
      out.blocked = true;
      return;
    }
    if (sent < 0) {
      // Nobody is there any more; the other direction says when that is over.
      out.pieces.clear();
      return;
    }
    bytes.erase(bytes.begin(), bytes.begin() + sent);
    if (bytes.empty()) out.pieces.pop_front();
  }
}

}  // namespace teson::sim

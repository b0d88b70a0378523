#include "tests/simulation/memory_sockets.h"

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <deque>
#include <iterator>
#include <map>
#include <span>
#include <utility>
#include <vector>

#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

// NOLINTBEGIN(*-reserved-identifier,*-dcl37-c,*-dcl51-cpp,*-identifier-naming): the linker's names.
extern "C" {
decltype(::accept4) __real_accept4;
decltype(::close) __real_close;
decltype(::epoll_ctl) __real_epoll_ctl;
decltype(::getsockopt) __real_getsockopt;
decltype(::poll) __real_poll;
decltype(::readv) __real_readv;
decltype(::recv) __real_recv;
decltype(::send) __real_send;
decltype(::sendmsg) __real_sendmsg;
}

namespace teson::simulation {
namespace {

/// Above every real descriptor.
constexpr int first_fd = 1 << 30;

struct End {
  std::string received;
  int process = 0;
  bool has_ended = false;  ///< the peer has closed its end
  int event = -1;          ///< an eventfd that stands for this end while epoll watches it

  bool is_readable() const { return has_ended || !received.empty(); }
  void notify() const {
    eventfd_t count = 0;
    if (event >= 0) is_readable() ? ::eventfd_write(event, 1) : ::eventfd_read(event, &count);
  }
};

struct Listener {
  std::string address;
  int process = 0;
  std::deque<int> waiting;
};

// Only one thread of a simulation runs at a time.
struct Sockets {
  std::vector<End> ends;              ///< the two of a connection are neighbors
  std::map<int, Listener> listeners;  ///< by the eventfd that stands for each
  sim::Network::Tap tap;
};
Sockets* sockets = nullptr;

End& end_of(int fd) {
  return sockets->ends[static_cast<std::size_t>(fd - first_fd)];
}

ssize_t try_again() {
  errno = EAGAIN;
  return -1;
}

Fd connect(const sim::Process& process, const std::string& address) {
  for (auto& [event, listener] : sockets->listeners) {
    if (listener.address != address) continue;
    const int fd = first_fd + static_cast<int>(sockets->ends.size());
    sockets->ends.push_back({.process = process.number});
    sockets->ends.push_back({.process = listener.process});
    listener.waiting.push_back(fd + 1);
    ::eventfd_write(event, 1);
    return Fd(fd);
  }
  errno = ECONNREFUSED;
  return {};
}

ssize_t write_parts(int fd, std::span<const iovec> parts) {
  if (end_of(fd).has_ended) {
    errno = EPIPE;
    return -1;
  }
  End& peer = end_of(fd ^ 1);
  const std::size_t before = peer.received.size();
  for (const iovec& part : parts)
    peer.received.append(static_cast<const char*>(part.iov_base), part.iov_len);
  const auto sent = std::as_bytes(std::span(peer.received)).subspan(before);
  if (sockets->tap) sockets->tap(end_of(fd).process, peer.process, sent);
  peer.notify();
  return std::ssize(sent);
}

ssize_t read_parts(int fd, std::span<const iovec> parts, bool peeks) {
  End& end = end_of(fd);
  if (!end.is_readable()) return try_again();
  std::size_t taken = 0;
  for (const iovec& part : parts)
    taken += end.received.copy(static_cast<char*>(part.iov_base), part.iov_len, taken);
  if (!peeks) end.received.erase(0, taken);
  end.notify();
  return static_cast<ssize_t>(taken);
}

}  // namespace

void connect_in_memory(sim::Scheduler& scheduler, std::function<bool(const std::string&)> chosen) {
  sockets = new Sockets;  // the threads of dead processes never let go of theirs
  scheduler.on_listen = [chosen, real = scheduler.on_listen](sim::Process& process,
                                                             const std::string& address) {
    if (!chosen(address)) return real(process, address);
    Fd event(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK | EFD_SEMAPHORE));
    if (event) sockets->listeners[event.get()] = {address, process.number};
    return event;
  };
  scheduler.on_connect = [chosen = std::move(chosen), real = scheduler.on_connect](
                             sim::Process& process, const std::string& address) {
    return chosen(address) ? connect(process, address) : real(process, address);
  };
}

void tap_memory_sockets(sim::Network::Tap tap) {
  sockets->tap = std::move(tap);
}

extern "C" {

int __wrap_accept4(int fd, sockaddr* peer, socklen_t* bytes, int flags) {
  if (sockets == nullptr || !sockets->listeners.contains(fd))
    return __real_accept4(fd, peer, bytes, flags);
  eventfd_t count = 0;
  if (::eventfd_read(fd, &count) != 0) return -1;
  std::deque<int>& waiting = sockets->listeners[fd].waiting;
  const int accepted = waiting.front();
  waiting.pop_front();
  return accepted;
}

int __wrap_close(int fd) {
  if (fd < first_fd) {
    if (sockets != nullptr) sockets->listeners.erase(fd);
    return __real_close(fd);
  }
  End& peer = end_of(fd ^ 1);
  peer.has_ended = true;
  peer.notify();
  return 0;
}

// Only handshakes go through epoll, and they only wait to read.
int __wrap_epoll_ctl(int epoll, int operation, int fd, epoll_event* event) {
  if (fd < first_fd) return __real_epoll_ctl(epoll, operation, fd, event);
  End& end = end_of(fd);
  if (operation == EPOLL_CTL_ADD) end.event = ::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  end.notify();
  const int result = __real_epoll_ctl(epoll, operation, end.event, event);
  if (operation == EPOLL_CTL_DEL) __real_close(std::exchange(end.event, -1));
  return result;
}

int __wrap_getsockopt(int fd, int level, int name, void* value, socklen_t* bytes) {
  if (fd < first_fd || name != SO_PEERCRED) return __real_getsockopt(fd, level, name, value, bytes);
  *static_cast<ucred*>(value) = {::getpid(), ::geteuid(), ::getegid()};
  return 0;
}

// A simulation never lets poll wait.
int __wrap_poll(pollfd* fds, nfds_t count, int wait_ms) {
  if (sockets == nullptr) return __real_poll(fds, count, wait_ms);
  const std::span all(fds, count);
  std::vector<pollfd> real;
  std::ranges::copy_if(all, std::back_inserter(real),
                       [](const pollfd& each) { return each.fd >= 0 && each.fd < first_fd; });
  if (__real_poll(real.data(), real.size(), wait_ms) < 0) return -1;
  auto next_real = real.begin();
  int ready = 0;
  for (pollfd& each : all) {
    if (each.fd >= first_fd) {
      const End& end = end_of(each.fd);
      const int state =
          POLLOUT | (end.is_readable() ? POLLIN : 0) | (end.has_ended ? POLLRDHUP : 0);
      each.revents = static_cast<short>(each.events & state);
    } else {
      each.revents = each.fd < 0 ? short{0} : (next_real++)->revents;
    }
    ready += each.revents != 0 ? 1 : 0;
  }
  return ready;
}

ssize_t __wrap_readv(int fd, const iovec* parts, int count) {
  if (fd < first_fd) return __real_readv(fd, parts, count);
  return read_parts(fd, {parts, static_cast<std::size_t>(count)}, /*peeks=*/false);
}

ssize_t __wrap_recv(int fd, void* data, std::size_t bytes, int flags) {
  if (fd < first_fd) return __real_recv(fd, data, bytes, flags);
  const iovec part{data, bytes};
  return read_parts(fd, {&part, 1}, (flags & MSG_PEEK) != 0);
}

ssize_t __wrap_send(int fd, const void* data, std::size_t bytes, int flags) {
  if (fd < first_fd) return __real_send(fd, data, bytes, flags);
  const iovec part{const_cast<void*>(data), bytes};
  return write_parts(fd, {&part, 1});
}

ssize_t __wrap_sendmsg(int fd, const msghdr* message, int flags) {
  if (fd < first_fd) return __real_sendmsg(fd, message, flags);
  return write_parts(fd, {message->msg_iov, message->msg_iovlen});
}

}  // extern "C"
}  // namespace teson::simulation
// NOLINTEND(*-reserved-identifier,*-dcl37-c,*-dcl51-cpp,*-identifier-naming)

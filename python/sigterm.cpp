// sigterm.so lets a rank of `teson torchrun`, or a worker of its data loader, outlive the SIGTERM
// of a preemption. python/teson/torchrun/sigterm.py explains the rules. A handler in Python would
// not know the sender, and would not run while the process is in native code.

#include <cerrno>
#include <csignal>
#include <cstddef>
#include <cstring>

#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

namespace {

// Written before the handler is installed.
struct Deferral {
  pid_t owner = 0;
  pid_t starter = 0;
  sockaddr_un node{};
  socklen_t node_size = 0;
  struct sigaction previous{};
};
Deferral deferral;

// The kernel adds this process's ID. The socket is new, since a script may close any descriptor.
bool tell_node() {
  const int fd = ::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  // The node's queue is short, and all processes may have the signal at once.
  const timeval patience{.tv_sec = 10, .tv_usec = 0};
  ::setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof(patience));
  const auto* node = reinterpret_cast<const sockaddr*>(&deferral.node);
  const bool is_heard = ::sendto(fd, "", 1, 0, node, deferral.node_size) == 1;
  ::close(fd);
  return is_heard;
}

void on_sigterm(int signal, siginfo_t* info, void* context) {
  const int interrupted_errno = errno;
  const bool is_fork = ::getpid() != deferral.owner;
  const bool is_from_script =
      info->si_pid == ::getpid() || (deferral.starter != 0 && info->si_pid == deferral.starter);
  const bool is_released = info->si_code == SI_QUEUE;
  if (is_fork || is_from_script || is_released || !tell_node()) {
    if ((deferral.previous.sa_flags & SA_SIGINFO) != 0) {
      deferral.previous.sa_sigaction(signal, info, context);
    } else {
      ::sigaction(signal, &deferral.previous, nullptr);
      ::raise(signal);
    }
  }
  errno = interrupted_errno;
}

}  // namespace

/// `address` names the node's socket in the abstract namespace. `starter` is the process that has
/// started this worker and may end it, or 0 in a rank. Returns 0, or -1 on failure.
extern "C" int teson_defer_sigterm(const char* address, pid_t starter) {
  struct sigaction present{};
  const std::size_t length = std::strlen(address);
  if (::sigaction(SIGTERM, nullptr, &present) != 0 || length >= sizeof(sockaddr_un::sun_path))
    return -1;
  // A rank keeps the script's own handler. A loader's worker has torch's, which ours calls.
  if (present.sa_handler == SIG_IGN || (starter == 0 && present.sa_handler != SIG_DFL)) return 0;
  if (present.sa_sigaction != on_sigterm) deferral.previous = present;
  deferral.owner = ::getpid();
  deferral.starter = starter;
  deferral.node = {.sun_family = AF_UNIX};
  std::memcpy(&deferral.node.sun_path[1], address, length);
  deferral.node_size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  struct sigaction wanted{};
  wanted.sa_sigaction = on_sigterm;
  wanted.sa_flags = SA_SIGINFO | SA_RESTART;
  return ::sigaction(SIGTERM, &wanted, nullptr);
}

#include "teson/base/pidfd.h"

#include <cerrno>
#include <csignal>
#include <thread>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

namespace teson {
namespace {

// glibc has functions for these calls since 2.36, and clusters have older headers too. The numbers
// are the same on all architectures.
constexpr long pidfd_send_signal_call = 424;
constexpr long pidfd_open_call = 434;

// Linux before 5.3, as in RHEL 8, has no pidfd. An eventfd stands in, with the child as its owner.
// The thread shares nothing with its caller, and ends with the child.
Fd watch_child(pid_t pid) {
  Fd ended(::eventfd(0, EFD_CLOEXEC));
  Fd copy(::fcntl(ended.get(), F_DUPFD_CLOEXEC, 0));
  if (!copy || ::fcntl(ended.get(), F_SETOWN, pid) != 0) return {};
  std::thread([pid, copy = std::move(copy)] {
    siginfo_t info{};
    while (::waitid(P_PID, static_cast<id_t>(pid), &info, WEXITED | WNOWAIT) < 0 &&
           errno == EINTR) {
    }
    ::eventfd_write(copy.get(), 1);
  }).detach();
  return ended;
}

}  // namespace

Result<Fd> open_pidfd(pid_t pid) {
  Fd pidfd(static_cast<int>(::syscall(pidfd_open_call, pid, 0)));
  // Old container runtimes forbid the calls that they do not know.
  if (!pidfd && (errno == ENOSYS || errno == EPERM)) pidfd = watch_child(pid);
  if (!pidfd) return fail_errno(fmt::format("watching process {}", pid), errno);
  return pidfd;
}

bool signal_pidfd(const Fd& pidfd, int signal) {
  const pid_t child = ::fcntl(pidfd.get(), F_GETOWN);
  if (child <= 0) return ::syscall(pidfd_send_signal_call, pidfd.get(), signal, nullptr, 0) == 0;
  pollfd ended{.fd = pidfd.get(), .events = POLLIN, .revents = 0};
  if (::poll(&ended, 1, 0) <= 0) return ::kill(child, signal) == 0;
  errno = ESRCH;
  return false;
}

}  // namespace teson

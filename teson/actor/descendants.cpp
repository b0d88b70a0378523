#include "teson/actor/descendants.h"

#include <array>
#include <charconv>
#include <climits>
#include <csignal>
#include <cstring>
#include <string_view>

#include <dirent.h>
#include <fcntl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "teson/base/fd.h"

namespace teson::actor {
namespace {

constexpr rlim_t descendants_tag = rlim_t{1} << 62;
constexpr int pid_bits = 22;  // of Linux's PID_MAX_LIMIT

// A proc in a container may have the same pid as a proc outside, so the mark names its namespace.
rlim_t mark_of(pid_t proc) {
  struct stat pid_namespace{};
  (void)::stat("/proc/self/ns/pid", &pid_namespace);
  return descendants_tag | rlim_t{pid_namespace.st_ino} << pid_bits | static_cast<rlim_t>(proc);
}

bool has_mark(pid_t pid, rlim_t mark) {
  rlimit limit{};
  return ::prlimit(pid, RLIMIT_LOCKS, nullptr, &limit) == 0 && limit.rlim_cur == mark;
}

bool set_mark(pid_t pid, rlim_t mark) {
  const rlimit limit{.rlim_cur = mark, .rlim_max = RLIM_INFINITY};
  return ::prlimit(pid, RLIMIT_LOCKS, &limit, nullptr) == 0;
}

// This daemon of torch's serves every process that maps a shared tensor, and those processes abort
// without it. It removes a dead proc's files from /dev/shm, and exits after its last client.
bool is_torch_shm_manager(const Fd& processes, const char* pid) {
  const Fd process(::openat(processes.get(), pid, O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  std::array<char, PATH_MAX> program{};
  return ::readlinkat(process.get(), "exe", program.data(), program.size() - 1) > 0 &&
         std::string_view(program.data()).ends_with("/torch_shm_manager");
}

// Returns whether it has killed a process. A victim loses its mark, since it may take long to die.
// This reads /proc without opendir, which allocates.
bool kill_marked(pid_t proc, rlim_t mark) {
  const Fd folder(::open("/proc", O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  alignas(dirent64) std::array<char, 8192> entries{};
  bool has_killed = false;
  while (true) {
    const auto size = ::syscall(SYS_getdents64, folder.get(), entries.data(), entries.size());
    if (size <= 0) return has_killed;
    for (const char* at = entries.data(); at < entries.data() + size;) {
      const auto* const entry = reinterpret_cast<const dirent64*>(at);
      at += entry->d_reclen;
      pid_t pid = 0;
      std::from_chars(entry->d_name, entry->d_name + std::strlen(entry->d_name), pid);
      if (pid == 0 || pid == proc || !has_mark(pid, mark)) continue;
      if (is_torch_shm_manager(folder, entry->d_name) || ::kill(pid, SIGKILL) != 0) continue;
      has_killed |= set_mark(pid, RLIM_INFINITY) || !has_mark(pid, mark);
    }
  }
}

}  // namespace

void mark_descendants() {
  (void)set_mark(0, mark_of(::getpid()));
}

void kill_descendants(pid_t proc) {
  const rlim_t mark = mark_of(proc);
  if (!has_mark(proc, mark)) return;
  // A victim may have forked while /proc was being read.
  while (kill_marked(proc, mark)) {
  }
}

}  // namespace teson::actor

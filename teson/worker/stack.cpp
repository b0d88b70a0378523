#include "teson/worker/stack.h"

#include <array>
#include <atomic>
#include <csignal>
#include <ctime>
#include <filesystem>

#ifdef TESON_HAS_BACKTRACE
#define BOOST_STACKTRACE_USE_BACKTRACE
#define BOOST_STACKTRACE_BACKTRACE_FORCE_STATIC  // or each thread would keep its own symbols
#endif
#include <boost/stacktrace.hpp>
#include <dlfcn.h>
#include <execinfo.h>
#include <fmt/format.h>
#include <poll.h>
#include <pthread.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/thread.h"
#include "teson/job/diagnostics.h"

namespace teson::worker {
namespace {

constexpr int frames_of_signal = 2;  // the handler, and the kernel's call of it
constexpr Duration signal_wait = std::chrono::seconds(3);
/// For the main thread's handler, and since a process's clock lags behind that of a running thread.
constexpr Duration margin = std::chrono::milliseconds(15);

std::atomic<clockid_t> asker_clock;
std::atomic<int> margins;  // one before each stack, and one after it
std::array<void*, 48> frames;
std::atomic<int> frame_count;
sighandler_t python_handler = SIG_DFL;
std::atomic<int> servers_socket = -1;

bool has_python() {
  return python_handler != SIG_DFL && python_handler != SIG_IGN;
}

// The process goes on afterwards, so whatever allocates is left to the thread that asks.
void capture_frames(int signal) {
  if (has_python()) python_handler(signal);
  frame_count = ::backtrace(frames.data(), frames.size());
}

// It has no address, since those differ between processes.
std::string describe_frame(const void* address) {
  const boost::stacktrace::frame frame(address);
  const std::string name = frame.name(), file = frame.source_file();
  std::filesystem::path place = fmt::format("{}:{}", file, frame.source_line());
  if (Dl_info library{}; file.empty())
    place = ::dladdr(address, &library) != 0 ? library.dli_fname : "?";
  return fmt::format("{:.120} ({})\n", name.empty() ? "?" : name, place.filename().string());
}

// No answer comes while the main thread holds Python's lock, and then no other thread works either.
bool awaits_server() {
  constexpr int answer_wait_ms = 1000;
  pollfd link{.fd = servers_socket, .events = POLLIN, .revents = 0};
  if (link.fd < 0) return false;
  char byte = 0;
  while (::recv(link.fd, &byte, 1, MSG_DONTWAIT) > 0) {
  }  // late answers
  return ::send(link.fd, &byte, 1, MSG_DONTWAIT | MSG_NOSIGNAL) == 1 &&
         ::poll(&link, 1, answer_wait_ms) == 1 && ::recv(link.fd, &byte, 1, 0) == 1 && byte == 1;
}

}  // namespace

void ask_about_servers_on(int socket) {
  servers_socket = socket;
}

int python_stack_file() {
  static const int file = ::memfd_create("stack", MFD_CLOEXEC);
  return file;
}

Duration time_spent_on_stacks() {
  const int count = margins;
  timespec time{};
  if (count > 0) ::clock_gettime(asker_clock, &time);
  return std::chrono::seconds(time.tv_sec) + Duration(time.tv_nsec) + count * margin;
}

std::string main_thread_stack() {
  clockid_t clock = 0;
  ::pthread_getcpuclockid(::pthread_self(), &clock);  // It cannot fail for the calling thread.
  asker_clock = clock;
  ++margins;
  const std::string wait = read_file("/proc/self/wchan").value_or("");  // The signal ends the wait.
  const int signal = SIGRTMIN + 8, file = python_stack_file();
  ::backtrace(frames.data(), 1);  // its first call loads a library
  if (const auto old = std::signal(signal, capture_frames); old != capture_frames)
    python_handler = old;
  ::lseek(file, 0, SEEK_SET);
  // faulthandler writes nothing while it is writing another stack, as at SIGQUIT.
  const Instant limit = now() + signal_wait;
  do {
    frame_count = 0;
    ::syscall(SYS_tgkill, ::getpid(), ::getpid(), signal);
    for (const Instant due = now() + signal_wait; frame_count == 0; sleep_for(signal_wait / 1000))
      if (now() > due) return "";
  } while (has_python() && ::lseek(file, 0, SEEK_CUR) == 0 && now() < limit);
  std::string python(std::max<off_t>(::lseek(file, 0, SEEK_CUR), 0), '\0'), text;
  (void)!::pread(file, python.data(), python.size(), 0);
  for (std::string_view rest = python; !rest.empty();)
    if (const auto line = take_line(rest); line.starts_with("  "))
      text += fmt::format("{}\n", line.substr(2));
  text += job::native_frames_mark;
  if (wait.size() > 1) text += fmt::format("kernel: {}\n", wait);  // A running thread has "0".
  if (awaits_server()) text += job::awaits_server_mark;
  for (int index = frames_of_signal; index < frame_count; ++index) {
    // A caller's address is that of the instruction after its call.
    const std::string line =
        describe_frame(static_cast<char*>(frames[index]) - (index > frames_of_signal ? 1 : 0));
    if (line.starts_with("_PyEval_EvalFrame")) break;  // the Python frames tell the rest
    if (!text.ends_with(line)) text += line;
  }
  ++margins;
  return text;
}

}  // namespace teson::worker

#include "teson/data/python_helper.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <utility>

#include <nlohmann/json.hpp>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>

#include "teson/base/argv.h"
#include "teson/base/json.h"
#include "teson/base/little_endian.h"
#include "teson/data/installed_python.h"
#include "teson/job/run_signals.h"

namespace teson::data {
namespace {

constexpr std::size_t message_header_bytes = 5;
constexpr std::size_t read_bytes = 64 << 10;
constexpr int stop_check_ms = 50;
constexpr int not_started = 127;

}  // namespace

PythonHelper::PythonHelper(std::string python, std::stop_token stop)
    : python_(std::move(python)), stop_(std::move(stop)) {}

PythonHelper::~PythonHelper() {
  end();
}

Result<void> PythonHelper::start() {
  auto command = python_command("teson.training.prepare.server", python_);
  python_ = command.front();
  std::array<int, 2> ends{};
  if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0)
    return fail_errno("make a socket for Python", errno);
  socket_.reset(ends[0]);
  const Fd theirs(ends[1]);
  const std::vector<char*> words = argv_of(command);
  const pid_t parent = ::getpid();
  // A worker is too large to fork, and posix_spawn cannot tie the child's life to this thread.
  // NOLINTBEGIN(*.vfork,*.Vfork,bugprone-unsafe-functions)
  const pid_t child = ::vfork();
  if (child == 0) {
    ::prctl(PR_SET_PDEATHSIG, SIGKILL);
    for (const int signal : job::run_signals)
      std::signal(signal, SIG_IGN);  // the parent decides what they mean
    ::dup2(theirs.get(), STDIN_FILENO);
    ::dup2(STDERR_FILENO, STDOUT_FILENO);
    if (::getppid() == parent) ::execvp(words[0], words.data());
    ::_exit(not_started);
  }
  // NOLINTEND(*.vfork,*.Vfork,bugprone-unsafe-functions)
  pid_ = child;
  if (pid_ < 0) return fail_errno("start", python_, errno);
  return {};
}

int PythonHelper::end() {
  int status = 0;
  if (pid_ <= 0) return status;
  ::kill(pid_, SIGKILL);
  while (::waitpid(pid_, &status, 0) < 0 && errno == EINTR) {
  }
  pid_ = -1;
  return status;
}

Failure PythonHelper::ended_early() {
  const int status = end();
  if (WIFEXITED(status) && WEXITSTATUS(status) == not_started) {
    return fail(
        ErrorKind::invalid,
        "some tokenizers, conversations, tables, buckets and the Hugging Face Hub need Python, "
        "but '{}' cannot be started; name a Python (model.python, or TESON_PYTHON)",
        python_);
  }
  // The last resort of python/teson/training/prepare/limits.py.
  if (WIFSIGNALED(status) && WTERMSIG(status) == SIGPROF) {
    return fail(ErrorKind::invalid,
                "the chat template exceeds its limit of CPU time; fix it, or name another one "
                "(data.chat_template)");
  }
  return fail(ErrorKind::failed,
              "the child process '{}' ended with {} {}; check that it is Python 3.11 or "
              "newer and that memory is free, then run the command again",
              python_, WIFSIGNALED(status) ? "signal" : "status",
              WIFSIGNALED(status) ? WTERMSIG(status) : WEXITSTATUS(status));
}

Result<void> PythonHelper::wait_for(short events) {
  const Instant patient_until = now() + patience_;
  while (!stop_.stop_requested() || now() < patient_until) {
    pollfd wanted{.fd = socket_.get(), .events = events};
    const int ready = ::poll(&wanted, 1, stop_check_ms);
    if (ready > 0) return {};
    if (ready < 0 && errno != EINTR) return fail_errno("wait for Python", errno);
  }
  return fail(ErrorKind::aborted, "the preparation was stopped; the same command continues it");
}

Result<void> PythonHelper::send(std::string_view bytes) {
  while (!bytes.empty()) {
    TESON_TRY_VOID(wait_for(POLLOUT));
    const ssize_t sent =
        ::send(socket_.get(), bytes.data(), bytes.size(), MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0 && errno != EAGAIN && errno != EINTR) return ended_early();
    if (sent > 0) bytes.remove_prefix(static_cast<std::size_t>(sent));
  }
  return {};
}

Result<std::string_view> PythonHelper::receive(std::size_t bytes) {
  while (buffer_.size() - used_ < bytes) {
    buffer_.erase(0, std::exchange(used_, 0));
    TESON_TRY_VOID(wait_for(POLLIN));
    std::array<char, read_bytes> piece;
    const ssize_t got = ::recv(socket_.get(), piece.data(), piece.size(), MSG_DONTWAIT);
    if (got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR)) return ended_early();
    if (got > 0) buffer_.append(piece.data(), static_cast<std::size_t>(got));
  }
  return std::string_view(buffer_).substr(std::exchange(used_, used_ + bytes), bytes);
}

Result<nlohmann::json> PythonHelper::call(const nlohmann::json& request, std::string_view argument,
                                          const TakeData& take) {
  if (pid_ < 0) TESON_TRY_VOID(start());
  std::string body = request.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
  (body += '\0') += argument;
  std::string frame = "q";
  put_number(frame, static_cast<std::uint32_t>(body.size()));
  TESON_TRY_VOID(send(frame + body));
  while (true) {
    TESON_TRY(const std::string_view header, receive(message_header_bytes));
    const char kind = header[0];
    const auto bytes = get_number<std::uint32_t>(std::as_bytes(std::span(header)), 1);
    TESON_TRY(const std::string_view payload, receive(bytes));
    if (kind == 'r') return parse_json(payload);
    if (kind == 'm') return fail(ErrorKind::failed, "Python ran out of memory");
    if (kind != 'd')
      return fail(kind == 'i' ? ErrorKind::invalid : ErrorKind::failed, std::string(payload));
    TESON_TRY_VOID(take(payload));
  }
}

Result<std::string> PythonHelper::fetch(const nlohmann::json& request, std::string_view argument) {
  std::string answer;
  TESON_TRY_VOID(call(request, argument, [&](std::string_view data) {
    answer = data;
    return Result<void>{};
  }));
  return answer;
}

}  // namespace teson::data

#include "teson/hosts/programs.h"

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <optional>

#include <fcntl.h>
#include <fmt/format.h>
#include <spawn.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/argv.h"
#include "teson/base/contains.h"
#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/base/pidfd.h"
#include "teson/base/world.h"
#include "teson/job/run_signals.h"

extern char** environ;

namespace teson::hosts {

std::string variable(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

std::map<std::string, std::string> named_variables(const std::vector<std::string>& given) {
  std::map<std::string, std::string> values;
  for (const std::string& text : given) {
    const std::string name = text.substr(0, text.find('='));
    values[name] = name == text ? variable(name.c_str()) : text.substr(name.size() + 1);
  }
  return values;
}

std::filesystem::path program_folder() {
  std::error_code code;
  const auto self = std::filesystem::read_symlink("/proc/self/exe", code);
  return code ? std::filesystem::path(".") : self.parent_path();
}

std::string remote_teson(const std::filesystem::path& programs) {
  std::string settings;
  for (const char* name : {"TESON_TLS_CERT", "TESON_TLS_KEY", "TESON_TLS_CA"}) {
    if (const std::string path = variable(name); !path.empty())
      settings += fmt::format("{}={} ", name, shell_word(std::filesystem::absolute(path)));
  }
  if (variable("TESON_SHARE") == "1") settings += "TESON_SHARE=1 ";
  return (settings.empty() ? "" : "env " + settings) + shell_word(programs / "teson");
}

std::string shell_word(const std::string& word) {
  std::string text = "'";
  for (const char c : word)
    text += c == '\'' ? std::string("'\\''") : std::string(1, c);
  return text + "'";
}

std::string shell_command(const std::vector<std::string>& words) {
  std::string text;
  for (const std::string& word : words) {
    const bool is_plain = !word.empty() && std::ranges::all_of(word, [](unsigned char c) {
      return std::isalnum(c) != 0 || contains("-_=:@/.,", static_cast<char>(c));
    });
    text += (text.empty() ? "" : " ") + (is_plain ? word : shell_word(word));
  }
  return text;
}

Result<pid_t> start_child(const std::vector<std::string>& words, const ChildFiles& files) {
  const std::vector<char*> argv = argv_of(words);
  posix_spawn_file_actions_t actions;
  posix_spawn_file_actions_init(&actions);
  const int own[] = {files.input, files.output, files.errors};
  for (int standard = 0; standard < 3; ++standard)
    posix_spawn_file_actions_adddup2(&actions, own[standard], standard);
  posix_spawnattr_t attributes;
  posix_spawnattr_init(&attributes);
  sigset_t blocked;
  sigemptyset(&blocked);
  for (const int signal : job::run_signals) {
    if (files.outlives_signals) sigaddset(&blocked, signal);
  }
  posix_spawnattr_setsigmask(&attributes, &blocked);
  posix_spawnattr_setpgroup(&attributes, 0);
  const bool leads_group = files.outlives_signals || files.has_own_group;
  posix_spawnattr_setflags(
      &attributes,
      static_cast<short>(POSIX_SPAWN_SETSIGMASK | (leads_group ? POSIX_SPAWN_SETPGROUP : 0)));
  pid_t pid = 0;
  const int code = posix_spawnp(&pid, argv.front(), &actions, &attributes, argv.data(), environ);
  posix_spawnattr_destroy(&attributes);
  posix_spawn_file_actions_destroy(&actions);
  if (code != 0) return fail_errno("start", words.front(), code);
  return pid;
}

Result<void> wait_child(pid_t pid, const std::string& name) {
  int status = 0;
  while (waitpid(pid, &status, 0) < 0 && errno == EINTR) {
  }
  if (WIFEXITED(status) && WEXITSTATUS(status) == 0) return {};
  return fail(ErrorKind::failed,
              fmt::format("'{}' ended with {} {}", name, WIFSIGNALED(status) ? "signal" : "status",
                          WIFSIGNALED(status) ? WTERMSIG(status) : WEXITSTATUS(status)));
}

Result<void> run_child(const std::vector<std::string>& words) {
  TESON_TRY(const pid_t pid, start_child(words));
  return wait_child(pid, words.front());
}

Result<Pipe> open_pipe() {
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC) != 0) return fail_errno("a pipe", errno);
  return Pipe{Fd(ends[0]), Fd(ends[1])};
}

namespace {

// Until all who write have ended; without the last line's end. Nothing: they have not in time.
std::optional<std::string> read_to_end(const Fd& fd, Instant deadline) {
  std::string text;
  char piece[4096];
  while (true) {
    pollfd end{.fd = fd.get(), .events = POLLIN, .revents = 0};
    const int ready = poll_until({&end, 1}, deadline);
    if (ready == 0) return std::nullopt;
    const ssize_t got = ready < 0 ? -1 : ::read(fd.get(), piece, sizeof(piece));
    if (got == 0 || (got < 0 && errno != EINTR)) break;
    if (got > 0) text.append(piece, static_cast<std::size_t>(got));
  }
  while (text.ends_with('\n'))
    text.pop_back();
  return text;
}

}  // namespace

void kill_child(pid_t pid, const std::string& name) {
  constexpr Duration end_max = std::chrono::seconds(1);
  const auto pidfd = open_pidfd(pid);
  ::kill(pid, SIGKILL);
  pollfd ended{.fd = pidfd ? pidfd->get() : -1, .events = POLLIN, .revents = 0};
  if (poll_until({&ended, 1}, now() + end_max) > 0) (void)wait_child(pid, name);
}

Result<std::string> output_of(const std::vector<std::string>& words, const std::string& input,
                              Instant deadline) {
  TESON_TRY(Pipe in, open_pipe());
  TESON_TRY(Pipe out, open_pipe());
  const Fd errors(::memfd_create("errors", MFD_CLOEXEC));
  if (!errors) return fail_errno("memfd_create", errno);
  TESON_TRY(const pid_t pid, start_child(words, {.input = in.read.get(),
                                                 .output = out.write.get(),
                                                 .errors = errors.get()}));
  out.write.reset();
  in.read.reset();
  // Far less than a pipe holds.
  (void)write_all(in.write.get(), input, words.front());
  in.write.reset();
  auto text = read_to_end(out.read, deadline);
  if (!text) {
    kill_child(pid, words.front());
    return fail(ErrorKind::timed_out, fmt::format("'{}' does not answer", words.front()));
  }
  const auto ended = wait_child(pid, words.front());
  if (ended) return std::move(*text);
  ::lseek(errors.get(), 0, SEEK_SET);
  *text += read_to_end(errors, deadline).value_or("");
  return text->empty()
             ? Failure(ended.error())
             : fail(ErrorKind::failed, fmt::format("{}: {}", ended.error().message, *text));
}

}  // namespace teson::hosts

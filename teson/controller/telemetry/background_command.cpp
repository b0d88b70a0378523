#include "teson/controller/telemetry/background_command.h"

#include <cerrno>
#include <csignal>
#include <utility>

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/hosts/programs.h"

namespace teson::controller {

Result<void> BackgroundCommand::start(const std::vector<std::string>& words,
                                      const std::string& input, const std::filesystem::path& log,
                                      Instant deadline) {
  kill();
  // A pipe would block if the command did not read it.
  const Fd in(::memfd_create("input", MFD_CLOEXEC));
  const Fd nowhere(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  if (!in || !nowhere) return fail_errno("open the command's files", errno);
  TESON_TRY_VOID(write_all(in.get(), input, "the command's input"));
  ::lseek(in.get(), 0, SEEK_SET);
  const auto errors = open_file(log, O_WRONLY | O_CREAT | O_APPEND);
  TESON_TRY(pid_, hosts::start_child(words, {.input = in.get(),
                                             .output = nowhere.get(),
                                             .errors = errors ? errors->get() : STDERR_FILENO,
                                             .outlives_signals = true}));
  program_ = words.front();
  deadline_ = deadline;
  return {};
}

Result<void> BackgroundCommand::poll() {
  if (!pid_) return {};
  siginfo_t ended{};
  if (::waitid(P_PID, *pid_, &ended, WEXITED | WNOHANG | WNOWAIT) != 0 || ended.si_pid != 0)
    return hosts::wait_child(std::exchange(pid_, std::nullopt).value(), program_);
  if (now() < deadline_) return {};
  kill();
  return fail(ErrorKind::timed_out, "the command hangs");
}

void BackgroundCommand::kill() {
  if (!pid_) return;
  ::kill(-*pid_, SIGKILL);
  hosts::kill_child(std::exchange(pid_, std::nullopt).value(), program_);
}

}  // namespace teson::controller

#include "teson/hosts/deep_check.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <string_view>

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/lines.h"
#include "teson/base/world.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_signals.h"

namespace teson::cluster {
namespace {

constexpr Duration check_poll_interval = std::chrono::milliseconds(50);
constexpr std::size_t check_output_bytes_max = 8192;
constexpr std::size_t check_lines_max = 8;
constexpr std::size_t check_columns_max = 200;

// Runs the command in $0. The standard input is a pipe that closes when this process dies, and the
// background shell then kills the group, so that no check is left beside a later job's ranks.
constexpr const char* check_wrapper =
    R"(exec 3<&0; (read -r _ <&3; kill -KILL 0) >/dev/null 2>&1 & exec /bin/sh -c "$0" </dev/null 3<&-)";

// Keeps the end of what the pipe holds by the deadline. Returns whether the pipe had anything.
bool read_tail(const Fd& pipe, Instant deadline, std::string& tail) {
  pollfd input{.fd = pipe.get(), .events = POLLIN, .revents = 0};
  if (poll_until({&input, 1}, deadline) <= 0) return false;
  std::array<char, check_output_bytes_max> piece{};
  const ssize_t size = ::read(pipe.get(), piece.data(), piece.size());
  if (size <= 0) return false;
  tail.append(piece.data(), static_cast<std::size_t>(size));
  tail.erase(0, tail.size() - std::min(tail.size(), check_output_bytes_max));
  return true;
}

std::string with_last_lines(const std::string& ending, std::string_view output) {
  std::vector<std::string> lines;
  while (!output.empty()) {
    std::string line = console::printable(take_line(output));
    // Tables are padded with spaces.
    const auto both_spaces = [](char left, char right) { return left == ' ' && right == ' '; };
    line.erase(std::ranges::unique(line, both_spaces).begin(), line.end());
    if (!line.empty() && line != " ")
      lines.push_back(console::truncate_to_width(line, check_columns_max));
  }
  if (lines.empty()) return ending;
  const auto shown = static_cast<std::ptrdiff_t>(std::min(lines.size(), check_lines_max));
  return fmt::format("{}; its last lines: {}", ending,
                     fmt::join(lines.end() - shown, lines.end(), " // "));
}

// These are the statuses of a POSIX shell. A missing program or a scheduler's signal says nothing
// about the hardware.
DeepCheckResult::Verdict verdict_of_status(int status) {
  constexpr int not_executable = 126;
  constexpr int not_found = 127;
  constexpr int first_signal = 128;
  if (status == 0) return DeepCheckResult::Verdict::passed;
  const bool was_interrupted =
      std::ranges::find(job::run_signals, status - first_signal) != std::end(job::run_signals);
  if (status == not_executable || status == not_found || was_interrupted)
    return DeepCheckResult::Verdict::unknown;
  return DeepCheckResult::Verdict::failed;
}

Result<DeepCheckResult> try_deep_check(const DeepCheck& check, const std::stop_token& stop) {
  TESON_TRY(const Pipe lifeline, open_pipe());
  TESON_TRY(const Pipe output, open_pipe());
  TESON_TRY(const pid_t pid, start_child({"/bin/sh", "-c", check_wrapper, check.command},
                                         {.input = lifeline.read.get(),
                                          .output = output.write.get(),
                                          .errors = output.write.get(),
                                          .has_own_group = true}));
  const Instant deadline = now() + check.timeout();
  std::string tail;
  siginfo_t ended{};
  while (ended.si_pid == 0 && now() < deadline && !stop.stop_requested()) {
    read_tail(output.read, now() + check_poll_interval, tail);
    if (::waitid(P_PID, pid, &ended, WEXITED | WNOHANG | WNOWAIT) != 0 && errno != EINTR) break;
  }
  ::kill(-pid, SIGKILL);
  kill_child(pid, "the deep check");
  // A daemon that has left the group may write forever.
  const Instant read_until = now() + std::chrono::seconds(1);
  while (now() < read_until && read_tail(output.read, now(), tail)) {
  }
  if (ended.si_pid == 0) {
    const std::string ending =
        now() < deadline
            ? "it was interrupted"
            : fmt::format("it has not ended within {} s (--deep-check-timeout)", check.timeout_s);
    return DeepCheckResult{.text = with_last_lines(ending, tail)};
  }
  const int status = ended.si_code == CLD_EXITED ? ended.si_status : 128 + ended.si_status;
  return DeepCheckResult{.verdict = verdict_of_status(status),
                         .text = with_last_lines(fmt::format("exit status {}", status), tail)};
}

}  // namespace

std::vector<std::string> DeepCheck::words() const {
  if (command.empty()) return {};
  return {"--deep-check=" + command, fmt::format("--deep-check-timeout={}", timeout_s)};
}

DeepCheckResult run_deep_check(const DeepCheck& check, const std::stop_token& stop) {
  const auto result = try_deep_check(check, stop);
  return result ? *result : DeepCheckResult{.text = result.error().message};
}

std::string check_only_host(const DeepCheck& check, const std::stop_token& stop) {
  if (check.command.empty()) return "";
  console::tell("running the deep check\n");
  const auto [verdict, text] = run_deep_check(check, stop);
  if (verdict == DeepCheckResult::Verdict::passed || stop.stop_requested()) return "";
  return fmt::format("the deep check {} on the job's only host, which is used all the same: {}",
                     verdict == DeepCheckResult::Verdict::failed ? "fails" : "gives no verdict",
                     text);
}

}  // namespace teson::cluster

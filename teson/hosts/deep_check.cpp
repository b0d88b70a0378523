#include "teson/hosts/deep_check.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <string_view>

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/world.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_signals.h"

namespace teson::hosts {
namespace {

constexpr Duration check_poll_interval = std::chrono::milliseconds(50);
// dcgmi's test runs in a daemon, and goes on unless dcgmi gets the time to abort it.
constexpr Duration check_abort_max = std::chrono::seconds(30);
constexpr std::size_t check_output_bytes_max = 1 << 20;
constexpr std::size_t check_read_bytes = 8192;
constexpr std::size_t check_lines_max = 8;
constexpr std::size_t check_columns_max = 200;

// Runs the command in $0. The standard input is a pipe that closes when this process dies, and the
// background shell then ends the group, so that no check is left beside a later job's ranks.
constexpr const char* check_wrapper =
    "exec 3<&0; (trap '' TERM; read -r _ <&3; kill -TERM 0; sleep 2; kill -KILL 0) "
    R"(>/dev/null 2>&1 & exec /bin/sh -c "$0" </dev/null 3<&-)";

enum class PipeState : std::uint8_t { had_output, silent, closed };

// Keeps the end of what the pipe holds by the deadline.
PipeState read_tail(const Fd& pipe, Instant deadline, std::string& tail) {
  pollfd input{.fd = pipe.get(), .events = POLLIN, .revents = 0};
  if (poll_until({&input, 1}, deadline) <= 0) return PipeState::silent;
  std::array<char, check_read_bytes> piece{};
  const ssize_t size = ::read(pipe.get(), piece.data(), piece.size());
  if (size <= 0) return size == 0 ? PipeState::closed : PipeState::silent;
  tail.append(piece.data(), static_cast<std::size_t>(size));
  if (tail.size() > 2 * check_output_bytes_max) tail.erase(0, tail.size() - check_output_bytes_max);
  return PipeState::had_output;
}

// The host need not see the run's folder, so the file is one that only this user can read.
Result<std::string> keep_output(std::string_view output) {
  std::error_code code;
  std::string path = std::filesystem::temp_directory_path(code) / "teson-deep-check-XXXXXX";
  const Fd file(::mkostemp(path.data(), O_CLOEXEC));
  if (!file) return fail_errno("make", path, errno);
  TESON_TRY_VOID(write_all(file.get(), output, path));
  return path;
}

std::string with_evidence(const std::string& ending, const std::string& output) {
  std::vector<std::string> lines;
  for (std::string_view rest = output; !rest.empty();) {
    std::string line = console::printable(take_line(rest));
    // Tables are padded with spaces.
    const auto both_spaces = [](char left, char right) { return left == ' ' && right == ' '; };
    line.erase(std::ranges::unique(line, both_spaces).begin(), line.end());
    if (!line.empty() && line != " ")
      lines.push_back(console::truncate_to_width(line, check_columns_max));
  }
  if (lines.empty()) return ending;
  if (lines.size() <= check_lines_max)
    return fmt::format("{}; its output: {}", ending, fmt::join(lines, " // "));
  // dcgmi prints a row for each GPU and test, and its last rows may all be passes.
  const auto has_no_failure = [](const std::string& line) {
    return ::strcasestr(line.c_str(), "fail") == nullptr;
  };
  if (!std::ranges::all_of(lines, has_no_failure)) std::erase_if(lines, has_no_failure);
  const auto shown = static_cast<std::ptrdiff_t>(std::min(lines.size(), check_lines_max));
  const auto log = keep_output(output);
  return fmt::format("{}; from its output{}: {}", ending,
                     log ? fmt::format(", which is in '{}' on that host", *log) : "",
                     fmt::join(lines.end() - shown, lines.end(), " // "));
}

// dcgmi exits with 256 minus a code of DCGM. Two codes are failed tests, and the others say that no
// test has run, such as 203 after a signal, or 217 while another test runs. 255 is any `exit(-1)`.
bool is_dcgm_without_result(int status) {
  constexpr int last_signal = 192;
  constexpr std::array failures = {205, 226, 255};
  return status > last_signal && !contains(failures, status);
}

// These are the statuses of a POSIX shell. A missing program or a scheduler's signal says nothing
// about the hardware.
DeepCheckResult::Verdict verdict_of_status(int status) {
  constexpr int not_executable = 126;
  constexpr int not_found = 127;
  constexpr int first_signal = 128;
  const bool was_interrupted =
      std::ranges::find(job::run_signals, status - first_signal) != std::end(job::run_signals);
  if (status == not_executable || status == not_found || was_interrupted ||
      is_dcgm_without_result(status))
    return DeepCheckResult::Verdict::unknown;
  return DeepCheckResult::Verdict::failed;
}

Result<DeepCheckResult> try_deep_check(const DeepCheck& check, const std::stop_token& stop) {
  TESON_TRY(const Pipe lifeline, open_pipe());
  TESON_TRY(Pipe output, open_pipe());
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
  const bool is_late = now() >= deadline;
  if (ended.si_pid == 0) {
    // The shell may end before its children, which all hold the pipe.
    output.write.reset();
    ::kill(-pid, SIGTERM);
    const Instant abort_until = now() + check_abort_max;
    while (now() < abort_until && read_tail(output.read, abort_until, tail) != PipeState::closed) {
    }
  }
  ::kill(-pid, SIGKILL);
  kill_child(pid, "the deep check");
  // A daemon that has left the group may write forever.
  const Instant read_until = now() + std::chrono::seconds(1);
  while (now() < read_until && read_tail(output.read, now(), tail) == PipeState::had_output) {
  }
  if (ended.si_pid == 0) {
    const std::string ending =
        !is_late
            ? "it was interrupted"
            : fmt::format("it has not ended within {} s (--deep-check-timeout)", check.timeout_s);
    return DeepCheckResult{.text = with_evidence(ending, tail)};
  }
  const int status = ended.si_code == CLD_EXITED ? ended.si_status : 128 + ended.si_status;
  if (status == 0) return DeepCheckResult{.verdict = DeepCheckResult::Verdict::passed};
  return DeepCheckResult{.verdict = verdict_of_status(status),
                         .text = with_evidence(fmt::format("exit status {}", status), tail)};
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

}  // namespace teson::hosts

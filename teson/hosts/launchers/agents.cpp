#include "teson/hosts/launchers/agents.h"

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <optional>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "teson/base/clock.h"
#include "teson/base/fd.h"
#include "teson/base/file.h"
#include "teson/base/pidfd.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

constexpr Duration again_first = std::chrono::seconds(1);
constexpr Duration again_max = std::chrono::seconds(30);
constexpr Duration end_max = std::chrono::seconds(5);
// Until it is known whether a command was cancelled.
constexpr Duration known_max = std::chrono::minutes(5);

struct Running {
  pid_t pid = 0;
  Fd pidfd;
  Fd input;
};

Result<Running> start(const AgentCommand& command) {
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC) != 0) return fail_errno("a pipe for " + command.where, errno);
  const Fd input(ends[0]);
  Running running{.input = Fd(ends[1])};
  TESON_TRY(const Fd log, open_file(command.log_file, O_WRONLY | O_CREAT | O_APPEND));
  TESON_TRY(running.pid, start_child(command.words, {.input = input.get(),
                                                     .output = log.get(),
                                                     .errors = log.get(),
                                                     .outlives_signals = true}));
  TESON_TRY(running.pidfd, open_pidfd(running.pid));
  // One that does not read it has ended, which is seen.
  (void)write_all(running.input.get(), command.input + '\n', "its input");
  return running;
}

}  // namespace

class Agents::Keeper {
 public:
  Keeper(AgentCommand command, std::function<void(const std::string&)> say,
         std::function<void()> cancelled)
      : command_(std::move(command)),
        say_(std::move(say)),
        cancelled_(std::move(cancelled)),
        ending_(::eventfd(0, EFD_CLOEXEC)) {
    thread_ = Thread("teson-agent", [this] { keep(); });
  }
  ~Keeper() {
    end();
    thread_.join();
  }
  void end() { ::eventfd_write(ending_.get(), 1); }

 private:
  // Whether it is to end.
  bool wait(int fd, Instant deadline) const {
    pollfd fds[] = {{.fd = ending_.get(), .events = POLLIN, .revents = 0},
                    {.fd = fd, .events = POLLIN, .revents = 0}};
    while (poll_until(fds, deadline) < 0) {
    }
    return fds[0].revents != 0;
  }

  void keep() {
    Duration pause = again_first;
    while (true) {
      auto running = start(command_);
      std::string problem;
      if (running) {
        const Instant began = now();
        if (wait(running->pidfd.get(), Instant::max())) return finish(*running);
        const auto ended = wait_child(running->pid, command_.words.front());
        std::optional<bool> is_cancelled;
        if (!command_.is_cancelled) is_cancelled = false;
        for (const Instant end = now() + known_max; !is_cancelled && now() < end;) {
          is_cancelled = command_.is_cancelled();
          if (!is_cancelled && wait(-1, now() + again_first)) return;
        }
        if (is_cancelled.value_or(false)) return cancelled_();
        problem = ended ? "its agent has ended" : ended.error().message;
        if (now() - began > again_max) pause = again_first;
      } else {
        problem = running.error().message;
      }
      say_(fmt::format("{}: {}; trying again in {:g} s. Its log: '{}'", command_.where, problem,
                       to_seconds(pause), command_.log_file.string()));
      if (wait(-1, now() + pause)) return;
      pause = std::min(2 * pause, again_max);
      if (command_.words_again) command_.words = command_.words_again();
    }
  }

  void finish(Running& running) const {
    running.input.reset();
    pollfd ended{.fd = running.pidfd.get(), .events = POLLIN, .revents = 0};
    if (poll_until({&ended, 1}, now() + end_max) <= 0) ::kill(-running.pid, SIGKILL);
    (void)wait_child(running.pid, command_.words.front());
  }

  AgentCommand command_;
  const std::function<void(const std::string&)> say_;
  const std::function<void()> cancelled_;
  const Fd ending_;
  Thread thread_;
};

Agents::Agents(std::vector<AgentCommand> commands, std::function<void(const std::string& line)> say,
               std::function<void()> cancelled) {
  for (AgentCommand& command : commands)
    keepers_.push_back(std::make_unique<Keeper>(std::move(command), say, cancelled));
}

Agents::~Agents() {
  for (const auto& keeper : keepers_)
    keeper->end();
}

}  // namespace teson::hosts

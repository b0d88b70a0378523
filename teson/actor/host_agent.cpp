#include "teson/actor/host_agent.h"

#include <atomic>
#include <cerrno>
#include <map>
#include <mutex>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "teson/actor/internal/handshake_options.h"
#include "teson/actor/internal/host_protocol.h"
#include "teson/actor/internal/links.h"
#include "teson/actor/internal/proc_life.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/actor/internal/standbys.h"
#include "teson/actor/internal/wire.h"
#include "teson/actor/proc.h"
#include "teson/base/clock.h"
#include "teson/base/host_name.h"
#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/base/world.h"
#include "teson/net/channel.h"
#include "teson/net/loop.h"
#include "teson/net/redial.h"

namespace teson::actor {

namespace detail {

/// One owner's processes on this machine. The kernel ends them with the thread of this actor, which
/// starts them.
class AgentActor final : public HostAgent {
 public:
  /// `running`: how many processes there are, of all owners.
  AgentActor(Proc& proc, const HostAgentOptions& options, std::atomic<int>& running,
             ActorRef<HostObserver> observer)
      : proc_(proc),
        launcher_(options.launcher),
        host_(options.name),
        secret_(options.secret),
        running_(running),
        observer_(observer) {}
  ~AgentActor() override {
    Lives lives;
    proc_.loop().run([&] {
      std::lock_guard lock(mutex_);
      lives.swap(lives_);
      for (const auto& [proc, life] : lives)
        life->unwatch();
    });
    running_ -= static_cast<int>(lives.size());
    // Their end kills them.
  }

  Result<std::int64_t> start(const HostProc& wanted) override {
    ProcTicket ticket = wanted.ticket;
    ticket.secret = secret_;
    ChildSpec spec = spec_of(wanted);
    spec.environment[proc_variable] =
        to_text({own_pid(), wanted.parent_death_signal ? SIGKILL : 0, ticket});
    TESON_TRY(std::shared_ptr<ProcLife> life,
              launcher_->start(proc_.loop(), host_, spec, std::nullopt));
    const std::int64_t pid = life->pid();
    proc_.loop().run([&] {
      life->watch([this, proc = wanted.proc](const ExitStatus& status, const std::string& cause) {
        ended(proc, status, cause);
      });
      std::lock_guard lock(mutex_);
      lives_[wanted.proc] = std::move(life);
      ++running_;
    });
    return pid;
  }

  void signal(std::uint64_t proc, std::int32_t number) override {
    std::lock_guard lock(mutex_);
    const auto found = lives_.find(proc);
    if (found != lives_.end()) (void)found->second->signal(number);
  }

  void keep_standbys(const HostProc& wanted, std::uint64_t count) override {
    standbys_.keep(spec_of(wanted), count);
  }

 private:
  using Lives = std::map<std::uint64_t, std::shared_ptr<ProcLife>>;

  ChildSpec spec_of(const HostProc& wanted) {
    return {.program = wanted.program,
            .arguments = wanted.arguments,
            .environment = wanted.environment,
            .log_file = wanted.log_file,
            .standbys = &standbys_};
  }

  /// Loop's thread.
  void ended(std::uint64_t proc, const ExitStatus& status, const std::string& cause) {
    std::shared_ptr<ProcLife> life;
    {
      std::lock_guard lock(mutex_);
      const auto found = lives_.extract(proc);
      if (found.empty()) return;
      life = found.mapped();
      --running_;
    }
    const HostProcEnd end{.proc = proc,
                          .code = status.code,
                          .signal = status.signal,
                          .core_dumped = status.core_dumped,
                          .unknown = status.unknown,
                          .cause = cause,
                          .last_lines = life->last_lines()};
    (void)proc_.actor(observer_).cast<&HostObserver::ended>(end);
    // Not within a function of its own.
    proc_.loop().post([life] {});
  }

  Proc& proc_;
  const std::shared_ptr<Launcher> launcher_;
  const std::string host_;
  const std::string secret_;  ///< which is never sent
  std::atomic<int>& running_;
  const ActorRef<HostObserver> observer_;
  Mutex mutex_;
  Lives lives_;
  Standbys standbys_;
};

}  // namespace detail

namespace {

constexpr Duration connect_deadline = std::chrono::seconds(10);

}  // namespace

struct HostServer::State {
  explicit State(HostAgentOptions agent_options)
      : options(completed(std::move(agent_options))),
        // Owners count theirs from 1; agents choose far above.
        id((std::uint64_t{1} << 62) | (entropy64() >> 2)),
        cancel(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {}

  static HostAgentOptions completed(HostAgentOptions options) {
    if (options.name.empty()) options.name = host_name();
    if (!options.launcher) options.launcher = detail::system_launcher();
    return options;
  }

  net::ChannelOptions channel_options(const std::string& token, bool resumes) const {
    net::ChannelOptions result;
    result.tls = options.tls;
    result.resumable = true;
    result.handshake =
        detail::handshake_options(options.secret, detail::LinkHello{.wire = detail::wire_hash(),
                                                                    .role = detail::LinkRole::host,
                                                                    .proc = id,
                                                                    .pid = own_pid(),
                                                                    .host = options.name,
                                                                    .token = token,
                                                                    .resumes = resumes});
    return result;
  }

  void say(const std::string& line) const {
    if (options.say) options.say(line);
  }

  /// Connects, serves, and again, until stopped.
  void run() {
    std::string problem;
    while (true) {
      const std::string token = detail::random_word();
      auto channel = net::Channel::connect(loop, options.address, channel_options(token, false),
                                           now() + connect_deadline, cancel.get());
      if (channel) {
        problem.clear();
        net::Dial again{(*channel)->endpoint(), channel_options(token, true)};
        serve(std::move(*channel), std::move(again));
      } else if (const std::string now = channel.error().describe(); now != problem) {
        // Said once, however often it is tried.
        problem = now;
        say("no owner yet: " + now + "; trying on");
      }
      std::unique_lock lock(mutex);
      if (changed.wait_for(lock, options.connect_interval, [this] { return stopping; })) return;
    }
  }

  /// Until the owner is gone, or this agent is to end.
  void serve(std::unique_ptr<net::Channel> channel, net::Dial dial) {
    const std::string who = channel->peer().to_string();
    const auto owner = net::decode<detail::OwnerHello>(channel->peer_body());
    if (!owner || owner->wire != detail::wire_hash())
      return say("the owner at " + who + " is of another build of this library: not served");
    const auto proc = Proc::over(loop, std::move(channel), std::move(dial), id,
                                 Duration(static_cast<std::int64_t>(owner->host_heartbeat_ns)));
    proc->serve<detail::HostAgent>(
        [&](const ProcContext&, ActorRef<detail::HostObserver> observer) {
          return std::make_unique<detail::AgentActor>(*proc, options, running, observer);
        });
    if (options.serve) options.serve(*proc);
    {
      std::lock_guard lock(mutex);
      if (stopping) return;
      served = proc.get();
    }
    proc->start();
    say("serving the owner at " + who);
    const StopReason why = proc->wait();
    {
      std::lock_guard lock(mutex);
      served = nullptr;
    }
    if (why == StopReason::parent_gone)
      say("the owner at " + who + " is gone: its processes are ended");
  }

  void stop() {
    {
      std::lock_guard lock(mutex);
      stopping = true;
      if (served != nullptr) served->stop();
    }
    changed.notify_all();
    ::eventfd_write(cancel.get(), 1);
    thread.join();
  }

  const HostAgentOptions options;
  const std::uint64_t id;
  const Fd cancel;
  std::atomic<int> running = 0;  ///< processes
  net::Loop loop{"teson-host-io"};
  Mutex mutex;
  Condition changed;
  Proc* served = nullptr;
  bool stopping = false;
  Thread thread;
};

Result<std::unique_ptr<HostServer>> HostServer::start(HostAgentOptions options) {
  TESON_TRY(options.tls, net::Tls::for_address(options.address, options.tls));
  auto state = std::make_unique<State>(std::move(options));
  if (!state->cancel) return fail_errno("eventfd", errno);
  state->thread = Thread("teson-owner", [state = state.get()] { state->run(); });
  return std::unique_ptr<HostServer>(new HostServer(std::move(state)));
}

HostServer::HostServer(std::unique_ptr<State> state) : state_(std::move(state)) {}
HostServer::~HostServer() {
  state_->stop();
}

bool HostServer::has_owner() const {
  std::lock_guard lock(state_->mutex);
  return state_->served != nullptr;
}

bool HostServer::is_busy() const {
  return state_->running > 0;
}

}  // namespace teson::actor

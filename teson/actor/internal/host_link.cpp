#include "teson/actor/internal/host_link.h"

#include <algorithm>
#include <atomic>
#include <utility>

#include <fmt/format.h>

#include "teson/actor/internal/remote_proc.h"
#include "teson/actor/internal/runtime.h"
#include "teson/base/log.h"
#include "teson/base/thread.h"

namespace teson::actor::detail {

namespace {

/// How long an agent may take to start a process.
constexpr Duration start_deadline = std::chrono::seconds(10);

class Observer final : public HostObserver {
 public:
  explicit Observer(Runtime& runtime) : runtime_(runtime) {}
  void ended(const HostProcEnd& end) override {
    runtime_.loop.post([&runtime = runtime_, end] { runtime.hosts.ended(end); });
  }

 private:
  Runtime& runtime_;
};

HostProc for_agent(const ChildSpec& spec) {
  return {.program = spec.program.string(),
          .arguments = spec.arguments,
          .environment = spec.environment,
          .log_file = spec.log_file.string(),
          .ticket = {}};
}

}  // namespace

/// A process that a host agent has started.
class AgentLife final : public ProcLife {
 public:
  AgentLife(std::shared_ptr<HostLink> host, std::uint64_t proc)
      : host_(std::move(host)), proc_(proc) {}
  ~AgentLife() override { host_->forget(proc_); }

  std::int64_t pid() const override { return pid_; }
  std::string host() const override { return host_->name(); }
  Result<void> signal(int number) override {
    host_->signal(proc_, number);
    return {};
  }
  std::vector<std::string> last_lines() const override {
    std::lock_guard lock(mutex_);
    return last_lines_;
  }
  void watch(Ended ended) override {
    ended_ = std::move(ended);
    std::optional<std::pair<ExitStatus, std::string>> early;
    early.swap(early_);
    if (early) end(early->first, {}, early->second);
  }
  void unwatch() override { ended_ = {}; }

  void set_pid(std::int64_t pid) { pid_ = pid; }
  /// Loop's thread.
  void end(const ExitStatus& status, std::vector<std::string> last_lines,
           const std::string& cause) {
    {
      std::lock_guard lock(mutex_);
      if (!last_lines.empty()) last_lines_ = std::move(last_lines);
    }
    if (const auto ended = std::exchange(ended_, {})) return ended(status, cause);
    early_.emplace(status, cause);
  }

 private:
  const std::shared_ptr<HostLink> host_;
  const std::uint64_t proc_;
  std::atomic<std::int64_t> pid_ = 0;                        ///< once it is started
  Ended ended_;                                              ///< loop's thread
  std::optional<std::pair<ExitStatus, std::string>> early_;  ///< loop's thread
  mutable Mutex mutex_;
  std::vector<std::string> last_lines_;
};

HostLink::HostLink(Runtime& runtime, std::uint64_t number, LinkHello hello)
    : runtime_(runtime),
      number_(number),
      id_(runtime.next_proc++),
      hello_(std::move(hello)),
      options_{.name = "hosts",
               .heartbeat = runtime.options.host_heartbeat,
               .heartbeat_advice = runtime.options.host_heartbeat_advice} {}

std::optional<Error> HostLink::gone() const {
  std::lock_guard lock(mutex_);
  return gone_;
}

bool HostLink::is_usable() const {
  std::lock_guard lock(mutex_);
  return is_allowed_ && !gone_;
}

void HostLink::allow() {
  std::lock_guard lock(mutex_);
  is_allowed_ = true;
}

void HostLink::attach(std::unique_ptr<net::Channel> channel,
                      std::function<void(const std::string&)> lost) {
  lost_ = std::move(lost);
  Welcome welcome{.wire = wire_hash(),
                  .proc = id_,
                  .rank = number_,
                  .mesh = options_.name,
                  .heartbeat_ns = static_cast<std::uint64_t>(options_.heartbeat.count())};
  {
    std::lock_guard lock(mutex_);
    proc_ = std::make_shared<RemoteProc>(runtime_, options_,
                                         ProcPlace{static_cast<std::size_t>(number_), 0}, welcome);
  }
  const std::weak_ptr<HostLink> weak = weak_from_this();
  proc_->attach(std::move(channel), hello_, {.ended = [weak](const ProcExit& exit) {
                  if (const auto self = weak.lock()) self->lose(exit.cause);
                }});
  actor_ = spawn(spawn_request<HostAgent>("host-agent"),
                 net::encode(std::tuple<ActorRef<HostObserver>>(runtime_.hosts.observer())))
               .second;
}

std::pair<std::uint64_t, std::uint64_t> HostLink::spawn(SpawnRequest request,
                                                        std::string arguments) const {
  request.actor = runtime_.node.next_actor_id();
  request.arguments = std::as_bytes(std::span(arguments));
  // If it is gone, so says whoever calls the actor.
  (void)proc()->send(Kind::spawn, net::Payload(net::encode(request)));
  return {id_, request.actor};
}

bool HostLink::is_resumed_by(const LinkHello& hello) const {
  return !gone() && hello.proc == agent_id() && same_word(hello.token, hello_.token);
}

Actor<HostAgent> HostLink::agent() const {
  return {runtime_.node, {id_, actor_}, start_deadline};
}

HostLink::Started HostLink::start(std::uint64_t proc, const ChildSpec& spec,
                                  const ProcTicket& ticket, const ProcOptions& options) {
  // Its end may be told before the call that starts it has returned.
  const auto life = std::make_shared<AgentLife>(shared_from_this(), proc);
  {
    std::lock_guard lock(mutex_);
    if (gone_) return [error = *gone_] { return Failure(error); };
    lives_[proc] = life;
  }
  HostProc wanted = for_agent(spec);
  wanted.proc = proc;
  wanted.ticket = ticket;
  wanted.parent_death_signal = options.parent_death_signal;
  auto call = agent().call<&HostAgent::start>(wanted);
  return [life, call]() mutable -> Result<std::shared_ptr<ProcLife>> {
    TESON_TRY(const std::int64_t pid, call.wait());
    life->set_pid(pid);
    return life;
  };
}

void HostLink::keep_standbys(const ChildSpec& spec, std::size_t count) {
  (void)agent().cast<&HostAgent::keep_standbys>(for_agent(spec), count);
}

void HostLink::signal(std::uint64_t proc, int number) {
  (void)agent().cast<&HostAgent::signal>(proc, number);
}

void HostLink::ended(const HostProcEnd& end) {
  std::shared_ptr<AgentLife> life;
  {
    std::lock_guard lock(mutex_);
    const auto found = lives_.find(end.proc);
    if (found == lives_.end()) return;  // another host's, or forgotten
    life = found->second.lock();
  }
  if (!life) return;
  life->end({.code = end.code,
             .signal = end.signal,
             .core_dumped = end.core_dumped,
             .unknown = end.unknown},
            end.last_lines, end.cause);
}

void HostLink::forget(std::uint64_t proc) {
  std::lock_guard lock(mutex_);
  lives_.erase(proc);
}

std::shared_ptr<RemoteProc> HostLink::proc() const {
  std::lock_guard lock(mutex_);
  return proc_;
}

void HostLink::lose(const std::string& why) {
  const Error error{ErrorKind::disconnected,
                    fmt::format("the agent of host '{}' (pid {}) is gone: {}", name(), pid(), why)};
  std::vector<std::shared_ptr<AgentLife>> lives;
  {
    std::lock_guard lock(mutex_);
    gone_ = error;
    for (const auto& [proc, life] : lives_)
      if (auto living = life.lock()) lives.push_back(std::move(living));
  }
  for (const auto& life : lives)
    life->end({.code = -1, .unknown = true}, {}, error.message);
  if (const auto lost = std::exchange(lost_, {})) lost(error.message);
}

void HostLink::supplant() {
  proc_->lose("it has joined again over another connection");
}

void HostLink::release() {
  if (proc_) proc_->release();
}

void Hosts::resume(std::unique_ptr<net::Channel> channel, const LinkHello& hello) {
  for (const auto& link : all()) {
    if (link->is_resumed_by(hello)) return link->proc()->resume(std::move(channel));
  }
}

std::shared_ptr<HostLink> Hosts::add(std::unique_ptr<net::Channel> channel, LinkHello hello) {
  if (hello.resumes) {
    resume(std::move(channel), hello);
    return nullptr;
  }
  drop_gone(hello.proc);
  std::shared_ptr<HostLink> link;
  {
    std::lock_guard lock(mutex_);
    if (closed_) return nullptr;
    link = std::make_shared<HostLink>(runtime_, joined_++, std::move(hello));
    links_.push_back(link);
  }
  link->attach(std::move(channel), [this](const std::string& why) {
    runtime_.supervision.post([this, why] {
      if (runtime_.options.on_host_lost) return runtime_.options.on_host_lost(why);
      log_warning("actor", "{}", why);
    });
  });
  return link;
}

void Hosts::use(HostLink& link) {
  {
    // So that nobody who waits misses it.
    std::lock_guard lock(mutex_);
    link.allow();
  }
  changed_.notify_all();
}

bool Hosts::avoid(const std::string& name) {
  std::lock_guard lock(mutex_);
  return ++avoided_[name] == 1;
}

void Hosts::readmit(const std::string& name) {
  std::lock_guard lock(mutex_);
  avoided_.erase(name);
}

int Hosts::times_avoided(const HostLink& link) const {
  std::lock_guard lock(mutex_);
  return avoided_.contains(link.name()) ? avoided_.at(link.name()) : 0;
}

void Hosts::cordon(const std::string& name, bool is_cordoned) {
  std::lock_guard lock(mutex_);
  if (is_cordoned) {
    cordoned_.insert(name);
  } else {
    cordoned_.erase(name);
  }
}

bool Hosts::is_cordoned(const HostLink& link) const {
  std::lock_guard lock(mutex_);
  return cordoned_.contains(link.name());
}

void Hosts::drop_gone(std::uint64_t joining) {
  std::vector<std::shared_ptr<HostLink>> known;
  {
    std::lock_guard lock(mutex_);
    known = links_;
  }
  for (const auto& link : known) {
    // Its agent has left that connection, though nobody here has missed it yet.
    if (!link->gone() && link->agent_id() == joining) link->supplant();
    if (!link->gone()) continue;
    link->release();
    std::lock_guard lock(mutex_);
    std::erase(links_, link);
  }
}

Result<std::vector<std::shared_ptr<HostLink>>> Hosts::wait(std::size_t count, Instant deadline) {
  std::unique_lock lock(mutex_);
  const auto living = [&] {
    std::vector<std::shared_ptr<HostLink>> found;
    std::copy_if(links_.begin(), links_.end(), std::back_inserter(found),
                 [](const auto& link) { return link->is_usable(); });
    return found;
  };
  if (!changed_.wait_until(lock, deadline, [&] { return living().size() >= count; })) {
    return fail(ErrorKind::timed_out,
                fmt::format("{} of {} hosts have joined; start 'teson host --join' on the others",
                            living().size(), count));
  }
  return living();
}

std::shared_ptr<HostLink> Hosts::latest(const std::shared_ptr<HostLink>& link) const {
  if (!link->gone()) return link;
  std::lock_guard lock(mutex_);
  const auto joined_again = [&](const auto& other) {
    return other->agent_id() == link->agent_id() && other->is_usable();
  };
  const auto started_again = [&](const auto& other) {
    return other->name() == link->name() && other->is_usable();
  };
  const auto again = std::find_if(links_.rbegin(), links_.rend(), joined_again);
  if (again != links_.rend()) return *again;
  const auto other = std::find_if(links_.rbegin(), links_.rend(), started_again);
  return other == links_.rend() ? link : *other;
}

void Hosts::ended(const HostProcEnd& end) {
  for (const auto& link : all())
    link->ended(end);
}

std::vector<std::shared_ptr<HostLink>> Hosts::all() const {
  std::lock_guard lock(mutex_);
  return links_;
}

ActorRef<HostObserver> Hosts::observer() {
  std::lock_guard lock(mutex_);
  if (!observer_) {
    observer_ = host_actor<HostObserver>(runtime_.node, "host-observer",
                                         std::make_unique<Observer>(runtime_),
                                         {.handlers = Handlers::in_place});
  }
  return observer_;
}

void Hosts::close() {
  std::vector<std::shared_ptr<HostLink>> links;
  {
    std::lock_guard lock(mutex_);
    closed_ = true;
    links.swap(links_);
  }
  for (const auto& link : links)
    link->release();
}

}  // namespace teson::actor::detail

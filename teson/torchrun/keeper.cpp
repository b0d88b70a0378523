#include "teson/torchrun/keeper.h"

#include <array>
#include <cerrno>
#include <csignal>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <sys/socket.h>
#include <unistd.h>

#include "teson/actor/proc.h"
#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/base/thread.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/programs.h"
#include "teson/job/control.h"
#include "teson/job/diagnostics.h"
#include "teson/job/run_signals.h"
#include "teson/net/own_host.h"
#include "teson/torchrun/links.h"

namespace teson::torchrun {
namespace {

// The controller's own output may be blocked for long, as by a pager.
constexpr Duration reply_wait_max = std::chrono::hours(24);

// What the keeper's actors share with its main thread.
struct Relay {
  Fd socket;
  Mutex mutex;
  Condition changed;
  std::optional<job::WorkerOrder> order;
  std::optional<actor::ActorRef<NodeObserver>> observer;
  bool is_stopping = false;
  pid_t node = 0;                        // set once the node has spoken, and so handles SIGQUIT
  std::optional<nlohmann::json> stacks;  // the node's answer to SIGQUIT

  void set(auto& field, const auto& value) {
    const std::lock_guard lock(mutex);
    field = value;
    changed.notify_all();
  }
};

class KeeperLink final : public NodeLink {
 public:
  explicit KeeperLink(Relay& relay) : relay_(relay) {}
  void tell(const std::string& line) override {
    (void)write_all(relay_.socket.get(), line + '\n', "the node");
  }

 private:
  Relay& relay_;
};

// The supervisor sees a stop by itself, and has the ranks agree on the step of a checkpoint.
class KeeperControl final : public job::WorkerControl {
 public:
  KeeperControl(Relay& relay, actor::Proc& proc) : relay_(relay), proc_(proc) {}
  Result<void> start(const job::WorkerOrder& order) override {
    relay_.set(relay_.order, order);
    return {};
  }
  void checkpoint_now() override {
    const std::lock_guard lock(relay_.mutex);
    if (!relay_.observer || !relay_.order || relay_.order->shard != 0) return;
    (void)proc_.actor(*relay_.observer)
        .cast<&NodeObserver::heard>(relay_.order->instance, 0,
                                    std::string(R"({"kind":"save_wanted"})"));
  }
  void meet(const std::vector<job::GroupPlace>&) override {}
  void stop_at_boundary() override {}
  void leave_at_boundary(const std::vector<std::uint64_t>&) override {}

 private:
  Relay& relay_;
  actor::Proc& proc_;
};

class KeeperDiagnostics final : public job::Diagnostics {
 public:
  explicit KeeperDiagnostics(Relay& relay) : relay_(relay) {}
  std::vector<std::string> stacks() override {
    std::unique_lock lock(relay_.mutex);
    relay_.stacks.reset();
    if (relay_.node == 0 || ::kill(relay_.node, SIGQUIT) != 0) return {};
    relay_.changed.wait_until(lock, now() + std::chrono::seconds(15),
                              [this] { return relay_.is_stopping || relay_.stacks; });
    return relay_.stacks ? JsonFields(*relay_.stacks).texts("texts") : std::vector<std::string>();
  }
  Result<void> probe_bucket(const std::string&) override { return {}; }  // the script saves

 private:
  Relay& relay_;
};

// Waiting for each reply slows down ranks that print faster than the network carries.
void pass_lines(Relay& relay, pid_t node, const actor::Actor<NodeObserver>& observer) {
  std::string lines;
  std::array<char, 1 << 16> piece{};
  while (true) {
    const ssize_t got = ::read(relay.socket.get(), piece.data(), piece.size());
    if (got < 0 && errno == EINTR) continue;
    if (got <= 0) return;
    lines.append(piece.data(), static_cast<std::size_t>(got));
    const std::size_t whole = lines.rfind('\n') + 1;
    relay.set(relay.node, node);
    if (const std::size_t at = lines.find(R"({"kind": "stacks")"); at < whole) {
      const auto json = parse_json(lines.substr(at, lines.find('\n', at) - at));
      if (json) relay.set(relay.stacks, std::optional(*json));
    }
    (void)observer
        .call<&NodeObserver::heard>(relay.order->instance, relay.order->shard,
                                    lines.substr(0, whole))
        .wait();
    lines.erase(0, whole);
  }
}

}  // namespace

Result<void> run_keeper(const std::string& python) {
  job::leave_signals_to_controller();
  std::signal(SIGQUIT, SIG_IGN);
  std::array<int, 2> ends{};
  if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0)
    return fail_errno("a socket for the node", errno);
  Relay relay;
  relay.socket = Fd(ends[0]);
  Fd theirs(ends[1]);
  TESON_TRY(const auto proc, actor::Proc::attach());
  proc->serve<job::WorkerControl>(
      [&](const actor::ProcContext&) { return std::make_unique<KeeperControl>(relay, *proc); });
  proc->serve<NodeLink>([&](const actor::ProcContext&, actor::ActorRef<NodeObserver> observer) {
    relay.set(relay.observer, observer);
    return std::make_unique<KeeperLink>(relay);
  });
  proc->serve<job::Diagnostics>(
      [&](const actor::ProcContext&) { return std::make_unique<KeeperDiagnostics>(relay); });
  proc->on_stop([&](actor::StopReason) {
    relay.set(relay.is_stopping, true);
    ::shutdown(relay.socket.get(), SHUT_RDWR);
  });
  proc->start();
  {
    std::unique_lock lock(relay.mutex);
    relay.changed.wait(lock, [&] { return relay.is_stopping || (relay.order && relay.observer); });
    if (relay.is_stopping) return {};
  }
  std::string host = "127.0.0.1";
  if (!relay.order->controller.empty()) {
    TESON_TRY(host, net::Address::parse(relay.order->controller).and_then(net::own_host_towards));
  }
  auto command = data::python_command("teson.torchrun.node.loop", python);
  command.push_back(host);
  TESON_TRY(const pid_t node_pid, hosts::start_child(command, {.input = theirs.get()}));
  theirs.reset();
  pass_lines(relay, node_pid, proc->actor(*relay.observer).within(reply_wait_max));
  return proc->stopping() ? Result<void>() : hosts::wait_child(node_pid, python);
}

}  // namespace teson::torchrun

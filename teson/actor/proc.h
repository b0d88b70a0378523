#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include "teson/actor/actor.h"
#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/actor/internal/local_actor.h"
#include "teson/actor/internal/node.h"
#include "teson/actor/mesh_place.h"
#include "teson/actor/proc_options.h"
#include "teson/base/error.h"
#include "teson/net/loop.h"
#include "teson/net/redial.h"

namespace teson::actor {

/// Where a process stands in the mesh it was started for.
struct ProcContext : MeshPlace {
  /// 0: the first process of this rank; each replacement counts one up.
  std::uint64_t incarnation = 0;
  std::string mesh;  ///< the name of the mesh of processes
};

/// Why a process should end.
enum class StopReason : std::uint8_t { asked, parent_gone };

struct AttachOptions {
  Duration call_deadline = std::chrono::seconds(60);  ///< of calls that do not say within()
  MailboxLimits mailbox;
  Duration handshake_deadline = std::chrono::seconds(10);
};

/// The side of a ProcMesh's process. In main, before other threads:
///
///     TESON_TRY(auto proc, actor::Proc::attach());
///     proc->serve<Worker>([](const actor::ProcContext& context, std::string greeting) {
///       return std::make_unique<WorkerActor>(context.rank, std::move(greeting));
///     });
///     proc->start();
///     …                   // own work on own threads
///     proc->wait();       // then leave main
///
/// When the parent is gone, wait() returns and whatever user threads still do is cut off after the
/// mesh's orphan_grace: the process ends hard, with exit code orphan_exit_code. Usually the kernel
/// has killed it before. Threads: any, once started.
class Proc final : public Hosting {
 public:
  static constexpr int orphan_exit_code = 113;

  /// Whether this process was started by a ProcMesh.
  static bool is_child();
  /// Joins the mesh that this process was started for. `invalid` if it was started otherwise, or by
  /// another build of this library; `disconnected` if the parent is gone already. What the parent
  /// passed in the environment is removed from it.
  static Result<std::unique_ptr<Proc>> attach(AttachOptions options = {});
  /// Ends the actors (waiting for running handlers), then the connection.
  ~Proc();
  Proc(const Proc&) = delete;
  Proc& operator=(const Proc&) = delete;

  const ProcContext& context() const;
  net::Loop& loop();

  /// Lets the parent spawn actors of class T here. `factory(const ProcContext&, arguments…)` gets
  /// T's spawn arguments and returns a unique_ptr to T or to a class derived from it, or a Result
  /// of one; it runs on the new actor's thread. Before start().
  template <typename T, typename F>
  void serve(F factory, ActorOptions options = {}) {
    using Arguments = typename detail::SpawnArguments<T>::type;
    using Made = Result<std::unique_ptr<detail::Behaviour>>;
    auto make = [factory = std::move(factory),
                 context = context()](std::span<const std::byte> bytes) -> Made {
      TESON_TRY(auto arguments, net::decode<Arguments>(bytes));
      Result<std::unique_ptr<T>> made = std::apply(
          [&](auto&... args) { return factory(context, std::move(args)...); }, arguments);
      if (!made) return Failure(std::move(made).error());
      return std::make_unique<detail::TypedBehaviour<T>>(std::move(*made));
    };
    node().serve(
        detail::hash_text(detail::class_name<T>()),
        {interface_hash<T>(), std::string(detail::class_name<T>()), std::move(make), options});
  }

  /// Begins to take messages. Once.
  void start();
  /// Waits until the parent asks this process to end, or is gone.
  StopReason wait();
  bool stopping() const;
  /// Called once on the I/O thread when wait() would return; at once if it would now. Must be
  /// short.
  void on_stop(std::function<void(StopReason)> function);

 private:
  friend class DynamicActors;
  friend class HostServer;
  struct State;
  explicit Proc(std::shared_ptr<State> state);
  /// A process that serves an owner over a channel of `loop`, and lives on without it. `heartbeat`:
  /// the owner's, of which it may miss a few. `dial`: how to reach the owner again.
  static std::unique_ptr<Proc> over(net::Loop& loop, std::unique_ptr<net::Channel> channel,
                                    net::Dial dial, std::uint64_t self, Duration heartbeat);
  /// As if the owner had asked.
  void stop();
  detail::Node& node() override;
  Duration call_deadline() const override;
  std::shared_ptr<State> state_;
};

}  // namespace teson::actor

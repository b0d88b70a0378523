// How a process becomes part of a mesh.

#include <cerrno>
#include <memory>
#include <optional>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/prctl.h>

#include "teson/actor/internal/handshake_options.h"
#include "teson/actor/internal/proc_state.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/base/clock.h"
#include "teson/base/fd.h"
#include "teson/base/host_name.h"
#include "teson/base/world.h"
#include "teson/net/address.h"
#include "teson/net/certificates.h"
#include "teson/net/redial.h"

namespace teson::actor {

namespace {

using detail::ProcTicket;

/// From here on the kernel ends this process when its parent dies; the parent may have died just
/// before.
Result<void> follow_parent(std::int64_t parent, std::int64_t death_signal) {
  if (death_signal != 0 && World::current() == nullptr &&
      ::prctl(PR_SET_PDEATHSIG, death_signal) < 0)
    return fail_errno("prctl", errno);
  if (parent_pid() != parent)
    return fail(ErrorKind::disconnected, fmt::format("the parent, process {}, is gone", parent));
  return {};
}

net::ChannelOptions channel_options(const detail::Inheritance& inherited, bool resumes) {
  const ProcTicket& ticket = inherited.ticket;
  net::ChannelOptions options;
  options.payload_bytes_max = detail::message_bytes_max;
  options.resumable = ticket.socket < 0;  // an inherited one ends with the parent
  options.handshake =
      detail::handshake_options(ticket.secret, detail::LinkHello{.wire = detail::wire_hash(),
                                                                 .role = detail::LinkRole::proc,
                                                                 .proc = ticket.welcome.proc,
                                                                 .pid = own_pid(),
                                                                 .host = host_name(),
                                                                 .token = ticket.token,
                                                                 .resumes = resumes});
  return options;
}

ProcContext context_of(const detail::Welcome& welcome) {
  ProcContext context;
  context.rank = static_cast<std::size_t>(welcome.rank);
  context.shape = Shape(welcome.dimensions);
  context.size = context.shape.ranks();
  context.incarnation = welcome.incarnation;
  context.mesh = welcome.mesh;
  return context;
}

}  // namespace

bool Proc::is_child() {
  return has_variable(detail::proc_variable);
}

Result<std::unique_ptr<Proc>> Proc::attach(AttachOptions options) {
  const auto text = take_variable(detail::proc_variable);
  if (!text) {
    return fail(ErrorKind::invalid,
                fmt::format("{} is not in the environment: expected to be started by a ProcMesh",
                            detail::proc_variable));
  }
  TESON_TRY(const auto inherited, detail::read_inheritance(*text));
  const ProcTicket& ticket = inherited.ticket;
  if (ticket.welcome.wire != detail::wire_hash()) {
    return fail(ErrorKind::invalid,
                "the owner was built from another version of this library: rebuild both programs");
  }
  TESON_TRY_VOID(follow_parent(inherited.parent, inherited.death_signal));
  if (ticket.needs_certificates) {
    TESON_TRY(const auto tls, net::Tls::from_environment());
    if (!tls) {
      return fail(ErrorKind::invalid,
                  "the owner requires TLS; set TESON_TLS_CERT, TESON_TLS_KEY and TESON_TLS_CA");
    }
  }

  const Instant until = now() + options.handshake_deadline;
  auto loop = std::make_unique<net::Loop>();
  std::shared_ptr<net::Channel> channel;
  std::optional<net::Dial> again;
  if (ticket.socket >= 0) {
    Fd socket(static_cast<int>(ticket.socket));
    if (::fcntl(socket.get(), F_SETFD, FD_CLOEXEC) < 0)
      return fail_errno("the socket inherited from the parent", errno);
    TESON_TRY(channel, net::Channel::open(*loop, std::move(socket), net::HandshakeRole::initiator,
                                          channel_options(inherited, false), until));
  } else {
    TESON_TRY(const auto address, net::Address::parse(ticket.address));
    TESON_TRY(channel, net::reach(*loop, {address, channel_options(inherited, false)}, until));
    again = net::Dial{channel->endpoint(), channel_options(inherited, true)};
  }
  auto state = std::make_shared<State>(*loop, std::move(channel), std::move(again),
                                       ticket.welcome.proc, context_of(ticket.welcome), options);
  state->own_loop = std::move(loop);
  state->set_heartbeat(Duration(static_cast<std::int64_t>(ticket.welcome.heartbeat_ns)));
  state->orphan_grace = Duration(static_cast<std::int64_t>(ticket.welcome.orphan_grace_ns));
  return std::unique_ptr<Proc>(new Proc(std::move(state)));
}

std::unique_ptr<Proc> Proc::over(net::Loop& loop, std::unique_ptr<net::Channel> channel,
                                 net::Dial dial, std::uint64_t self, Duration heartbeat) {
  auto state = std::make_shared<State>(loop, std::move(channel), std::move(dial), self,
                                       ProcContext{}, AttachOptions{});
  state->set_heartbeat(heartbeat);
  return std::unique_ptr<Proc>(new Proc(std::move(state)));
}

}  // namespace teson::actor

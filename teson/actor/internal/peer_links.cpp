#include "teson/actor/internal/peer_links.h"

#include <mutex>
#include <utility>

#include "teson/actor/internal/handshake_options.h"
#include "teson/base/host_name.h"
#include "teson/net/own_host.h"

namespace teson::actor::detail {
namespace {

constexpr std::uint64_t door_actor = DynamicActors::first_actor - 1;
constexpr std::uint64_t first_opened_route = std::uint64_t{1} << 61;
constexpr std::uint64_t first_accepted_route = std::uint64_t{1} << 62;
/// This is longer than a proc may take to attach, so the report of its end comes first.
constexpr Duration door_deadline = std::chrono::seconds(90);
constexpr Duration dial_deadline = std::chrono::seconds(10);
/// A link usually closes because its peer died. The owner gets this long to say how.
constexpr Duration death_notice_wait = std::chrono::milliseconds(500);

}  // namespace

/// Listens for peers, from the moment that the first one asks.
class PeerLinks::Door {
 public:
  explicit Door(PeerLinks& links) : links_(links) {}

  /// `host` and `owner` are those of the peer that asks.
  Result<std::string> address(const std::string& host, const std::string& owner) {
    const bool is_near = host == host_name();
    auto& listener = is_near ? unix_ : tcp_;
    if (!listener) {
      TESON_TRY(const auto wanted, is_near ? unix_address() : tcp_address(owner));
      const auto accept = [this](std::unique_ptr<net::Channel> channel) {
        const std::uint64_t route = next_route_++;
        links_.add(route, route, std::move(channel));
      };
      TESON_TRY(listener,
                net::listen_for_channels(links_.loop_, wanted, links_.channel_options(), accept));
    }
    return listener->address().to_string();
  }
  using endpoints = Endpoints<&Door::address>;

 private:
  Result<net::Address> unix_address() const {
    TESON_TRY(const auto folder, links_.options_.socket_folder());
    return net::Address::unix_path((folder / "peers").string());
  }
  Result<net::Address> tcp_address(const std::string& peers_owner) const {
    const std::string& known = links_.owner_.empty() ? peers_owner : links_.owner_;
    if (known.empty()) return net::Address::tcp("127.0.0.1", 0);
    TESON_TRY(auto owner, net::Address::parse(known));
    // This proc may have attached while the owner listened on loopback only.
    if (owner.is_loopback()) owner = net::Address::parse(peers_owner).value_or(owner);
    TESON_TRY(auto host, net::own_host_towards(owner));
    return net::Address::tcp(std::move(host), 0, owner.encrypted());
  }

  PeerLinks& links_;
  std::uint64_t next_route_ = first_accepted_route;  ///< loop's thread
  std::unique_ptr<net::AuthenticatedListener> unix_, tcp_;
};

PeerLinks::PeerLinks(Node& node, net::Loop& loop, std::string owner, PeerOptions options)
    : node_(node), loop_(loop), owner_(std::move(owner)), options_(std::move(options)) {
  const auto make = [this]() -> Result<std::unique_ptr<Behaviour>> {
    return std::make_unique<TypedBehaviour<Door>>(std::make_unique<Door>(*this));
  };
  node_.host(door_actor, "teson.links", make, {});
}

PeerLinks::~PeerLinks() {
  loop_.run([this] { closing_.clear(); });
}

net::ChannelOptions PeerLinks::channel_options() const {
  net::ChannelOptions options;
  options.payload_bytes_max = message_bytes_max;
  options.handshake = handshake_options(options_.secret, wire_hash());
  options.handshake.purpose = "peer";
  return options;
}

Result<std::uint64_t> PeerLinks::connect(std::uint64_t proc) {
  if (proc == owner_proc || proc == node_.self()) return proc;
  Routes& routes = node_.routes();
  const std::uint64_t route = first_opened_route + proc;
  if (!routes.to(proc)) {
    (void)routes.remove(route, {});
    return fail(routes.gone(proc));
  }
  const auto is_open = [&] { return routes.to(route).peer != route; };
  if (is_open()) return route;
  const std::lock_guard one_at_a_time(connect_mutex_);
  if (is_open()) return route;
  auto channel = dial(proc, host_name());
  // Containers may share a host name, but no files.
  if (!channel) channel = dial(proc, "");
  if (!channel) return Failure(std::move(channel).error());
  add(route, proc, std::move(*channel));
  return route;
}

Result<std::unique_ptr<net::Channel>> PeerLinks::dial(std::uint64_t proc, const std::string& host) {
  const Actor<Door> door(node_, {proc, door_actor}, door_deadline);
  TESON_TRY(const auto text, door.call<&Door::address>(host, owner_).wait());
  TESON_TRY(const auto address, net::Address::parse(text));
  auto channel = net::Channel::connect(loop_, address, channel_options(), now() + dial_deadline);
  if (channel) return channel;
  return fail(ErrorKind::disconnected, "a direct connection to " + text + " failed (" +
                                           channel.error().message +
                                           "); hosts must reach each other on any TCP port");
}

void PeerLinks::add(std::uint64_t route, std::uint64_t proc,
                    std::shared_ptr<net::Channel> channel) {
  const auto take = [this, proc](net::Message message) {
    const auto kind = static_cast<Kind>(message.kind);
    const bool fits = kind == Kind::call || kind == Kind::reply || kind == Kind::undelivered;
    if (fits && message.epoch == owner_proc) node_.receive(proc, std::move(message));
  };
  node_.routes().add(route, {channel, "the process at " + channel->peer().to_string()});
  channel->start(
      {.on_message = take,
       .on_early_message =
           [take](net::Message& message) {
             if (!is_reply(message)) return false;
             take(std::move(message));
             return true;
           },
       .on_closed = [this, route, proc](const Error& error) { closed(route, proc, error); }});
}

void PeerLinks::closed(std::uint64_t route, std::uint64_t proc, const Error& error) {
  const Error why{ErrorKind::disconnected, "the connection to " + node_.routes().where(route) +
                                               " has ended: " + error.message};
  closing_[route] = loop_.after(death_notice_wait, [this, route, proc, why] {
    (void)node_.routes().remove(route, {});
    node_.pending().fail_proc(proc, why);
    closing_.erase(route);
  });
}

}  // namespace teson::actor::detail

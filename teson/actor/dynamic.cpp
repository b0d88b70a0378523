#include "teson/actor/dynamic.h"

#include <cstdlib>
#include <map>
#include <mutex>
#include <string_view>

#include <fmt/format.h>

#include "teson/actor/internal/handler_frame.h"
#include "teson/actor/internal/peer_links.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/base/thread.h"

namespace teson::actor {
namespace {

constexpr std::uint64_t dynamic_interface = detail::hash_text("dynamic");
constexpr Duration full_queue_wait_max = std::chrono::seconds(60);
constexpr Duration full_queue_interval = std::chrono::milliseconds(1);

// A stopped actor still shows its names, so those of each class are kept for ever.
detail::ClassNames intern(std::string class_name, std::vector<std::string> endpoints) {
  using Class = std::pair<std::string, std::vector<std::string>>;
  static std::mutex mutex;
  static auto& known = *new std::map<Class, std::vector<std::string_view>>;
  const std::lock_guard lock(mutex);
  auto& [names, views] = *known.try_emplace({std::move(class_name), std::move(endpoints)}).first;
  if (views.empty()) views.assign(names.second.begin(), names.second.end());
  return {names.first, views};
}

class DynamicBehaviour final : public detail::Behaviour {
 public:
  DynamicBehaviour(detail::ClassNames names, std::shared_ptr<DynamicHandler> handler,
                   std::shared_ptr<detail::MessageKey> key, std::uint64_t actor)
      : names_(names), handler_(std::move(handler)), key_(std::move(key)), actor_(actor) {}

  std::uint64_t interface() const override { return dynamic_interface; }
  detail::ClassNames names() const override { return names_; }
  detail::Handled handle(std::uint32_t endpoint, ByteSpan sealed, net::PayloadWriter&) override {
    if (endpoint >= names_.endpoints.size()) {
      return {.refused = true,
              .error = Error{ErrorKind::invalid,
                             fmt::format("expected an endpoint of {}, found number {}",
                                         names_.class_name, endpoint)}};
    }
    const std::uint64_t call = detail::HandlerFrame::current()->envelope().call;
    const auto message = key_->open({actor_, endpoint, call}, sealed);
    if (!message) return {.refused = true, .error = message.error()};
    detail::Handled handled{.deferred = std::make_shared<detail::DeferredReply>()};
    handled.reported = handled.deferred->awaited();
    auto port =
        handled.reported ? std::make_unique<DynamicPort>(handled.deferred, key_, call) : nullptr;
    if (auto ran = handler_->handle(endpoint, *message, std::move(port)); !ran)
      handled.error = std::move(ran).error();
    return handled;
  }

 private:
  const detail::ClassNames names_;
  const std::shared_ptr<DynamicHandler> handler_;
  const std::shared_ptr<detail::MessageKey> key_;
  const std::uint64_t actor_;
};

}  // namespace

// A reply is a Result<void>, as the runtime's refusals are. The message follows a success.
void DynamicPort::answer(GatherList message) {
  auto writer = detail::reply_of(Result<void>());
  key_->seal(writer, {.call = call_}, message);
  reply_->send(std::move(writer));
}

std::optional<RankReply<ByteSpan>> DynamicCall::next(Instant until) {
  static const std::string success = net::encode(Result<void>());
  const auto rank = pending_->poll_next(until);
  if (!rank) return std::nullopt;
  auto raw = *pending_->take(*rank);
  if (!raw || !raw->buffer.text().substr(raw->from).starts_with(success))
    return RankReply<ByteSpan>{*rank, Failure(detail::decode_reply<void>(std::move(raw)).error())};
  last_ = std::move(*raw);
  return RankReply<ByteSpan>{
      *rank, key_->open({.call = pending_->id()}, last_.bytes().subspan(success.size()))};
}

DynamicActors::DynamicActors(System& system, const std::string& secret)
    : node_(system.node()), key_(std::make_shared<detail::MessageKey>(secret)) {}

DynamicActors::DynamicActors(std::unique_ptr<Proc> proc, const std::string& secret)
    : proc_(std::move(proc)),
      node_(proc_->node()),
      key_(std::make_shared<detail::MessageKey>(secret)) {}

DynamicActors::~DynamicActors() {
  // The actors use the links, which in turn use the proc's loop.
  if (proc_) node_.close();
}

Result<std::unique_ptr<DynamicActors>> DynamicActors::attach(AttachOptions options,
                                                             PeerOptions peers) {
  // Proc::attach removes the variable, and explains what is wrong with it.
  const char* const text = std::getenv(detail::proc_variable);
  const auto inherited = detail::read_inheritance(text == nullptr ? "" : text);
  TESON_TRY(auto proc, Proc::attach(options));
  const detail::ProcTicket& ticket = inherited->ticket;
  if (!ticket.address.empty()) peers.secret = ticket.secret;
  std::unique_ptr<DynamicActors> actors(new DynamicActors(std::move(proc), peers.secret));
  actors->peers_ = std::make_unique<detail::PeerLinks>(actors->node_, actors->proc_->loop(),
                                                       ticket.address, std::move(peers));
  return actors;
}

void DynamicActors::host(std::uint64_t actor, std::string name, std::string class_name,
                         std::vector<std::string> endpoints,
                         std::shared_ptr<DynamicHandler> handler) {
  TESON_CHECK(actor >= first_actor, actor);
  auto make = [actor, key = key_, names = intern(std::move(class_name), std::move(endpoints)),
               handler =
                   std::move(handler)]() mutable -> Result<std::unique_ptr<detail::Behaviour>> {
    return std::make_unique<DynamicBehaviour>(names, std::move(handler), key, actor);
  };
  node_.host(actor, std::move(name), std::move(make), {});
}

Result<void> DynamicActors::stop(std::uint64_t actor, Duration deadline) {
  return node_.stop_hosted(actor, deadline);
}

net::Payload DynamicActors::payload_of(const DynamicTarget& target, std::uint64_t call,
                                       GatherList message) {
  auto writer = detail::call_payload(target.actor, call, {dynamic_interface, target.endpoint});
  key_->seal(writer, {target.actor, target.endpoint, call}, message);
  return std::move(writer).finish();
}

Result<std::uint64_t> DynamicActors::route_to(std::uint64_t proc) {
  return peers_ ? peers_->connect(proc) : proc;
}

Result<void> DynamicActors::send(std::uint64_t route, const net::Payload& payload, bool awaited) {
  Instant until = now() + full_queue_wait_max;
  while (true) {
    auto sent = node_.send(route, payload, awaited);
    if (sent || sent.error().kind != ErrorKind::overloaded || now() >= until) return sent;
    // Each try checksums the whole payload, so the next one waits for the queue to drain.
    if (const auto way = node_.routes().to(route)) {
      net::Channel& channel = *way.route->channel;
      const std::uint64_t taken = channel.progress().taken;
      (void)channel.flush(until);
      if (channel.progress().taken > taken) until = now() + full_queue_wait_max;
    }
    sleep_for(full_queue_interval);
  }
}

DynamicCall DynamicActors::call(const DynamicTarget& target, GatherList message) {
  const auto procs = target.procs;
  auto pending = node_.pending().begin({procs.begin(), procs.end()}, Instant::max());
  const net::Payload payload = payload_of(target, pending->id(), message);
  for (std::size_t rank = 0; rank < procs.size(); ++rank) {
    auto route = route_to(procs[rank]);
    if (!route) {
      pending->complete_at(rank, Failure(std::move(route).error()));
      continue;
    }
    auto sent = send(*route, payload, true);
    const auto way = node_.routes().to(*route);
    if (way && procs.size() == 1) pending->read_from(way.route->channel->reader());
    // The end of a dying process is about to be known. It completes the slot, and says how it died.
    if (sent || (way && sent.error().kind == ErrorKind::disconnected)) continue;
    pending->complete_at(rank, Failure(std::move(sent).error()));
  }
  return {std::move(pending), key_};
}

Result<void> DynamicActors::cast(const DynamicTarget& target, GatherList message) {
  const net::Payload payload = payload_of(target, 0, message);
  Result<void> first;
  for (const std::uint64_t proc : target.procs) {
    auto sent = route_to(proc).and_then([&](auto route) { return send(route, payload, false); });
    if (first) first = std::move(sent);
  }
  return first;
}

}  // namespace teson::actor

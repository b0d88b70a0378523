#include "teson/net/authenticated_listener.h"

#include <list>
#include <map>
#include <utility>
#include <vector>

#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/net/loop_handshake.h"
#include "teson/net/required_tls.h"
#include "teson/net/socket.h"
#include "teson/net/tls.h"

namespace teson::net {

namespace {

/// How long the queue of the kernel keeps new connections while descriptors are short.
constexpr Duration pause_when_short = std::chrono::milliseconds(100);
constexpr int accepts_per_turn = 32;
/// So that strangers cannot fill the log.
constexpr int refusals_logged_max = 20;

}  // namespace

class AuthenticatedListener::State : public std::enable_shared_from_this<State> {
 public:
  State(Loop& loop, Listener listener, AuthenticatedListenerOptions options,
        std::function<void(AuthenticatedSocket)> on_accept)
      : loop_(loop),
        address_(listener.address()),
        options_(std::move(options)),
        on_accept_(std::move(on_accept)),
        listener_(std::move(listener)) {
    options_.handshake.role = HandshakeRole::acceptor;
  }

  static Result<Listener> bind(const Address& address,
                               const AuthenticatedListenerOptions& options) {
    const bool has_secret = !options.handshake.secret.empty() || options.tls;
    if (address.encrypted() && !has_secret) return fail(without_secret(address));
    ListenOptions listening{.has_secret = has_secret};
    listening.backlog += static_cast<int>(options.expected_peers);
    return Listener::listen(address, listening);
  }

  const Address& address() const { return address_; }

  void start() {
    loop_.run([this] { watch(); });
  }

  void stop() {
    loop_.run([this] {
      stopped_ = true;
      watch_.cancel();
      pause_.cancel();
      pending_.clear();
      listener_.close();
    });
  }

  void renew() {
    loop_.run([this] {
      if (stopped_ || listener_.is_reachable()) return;
      auto again = bind(address_, options_);
      if (!again)
        return log_warning("net", "its socket file is gone; {}", again.error().describe());
      watch_.cancel();
      listener_ = std::move(*again);
      watch();
    });
  }

 private:
  void watch() {
    watch_ = loop_.watch(listener_.fd());
    arm();
  }
  void arm() {
    watch_.when_readable([this] { accept(); });
  }

  void accept() {
    const auto self = shared_from_this();
    for (int i = 0; i < accepts_per_turn && !stopped_; ++i) {
      auto accepted = listener_.accept();
      if (!accepted) {
        // Once a shortage, not once a try.
        if (!std::exchange(is_short_, true)) {
          log_warning("net", "accepting at {}: {}; trying on", address_.to_string(),
                      accepted.error().describe());
        }
        pause_ = loop_.after(pause_when_short, [this] { arm(); });
        return;
      }
      if (!*accepted) break;
      is_short_ = false;
      if (auto begun = authenticate(std::move(**accepted)); !begun) note_refused(begun.error());
    }
    if (!stopped_) arm();
  }

  Result<void> authenticate(Socket socket) {
    socket = require_tls(std::move(socket), options_.handshake);
    TESON_TRY(socket, encrypt(std::move(socket), HandshakeRole::acceptor, options_.handshake.secret,
                              Instant(), -1, options_.tls));
    if (pending_.size() >= unauthenticated_max + options_.expected_peers)
      pending_.erase(one_to_make_room());
    pending_.emplace_back(loop_, std::move(socket), options_.handshake);
    const auto place = std::prev(pending_.end());
    place->start(options_.handshake_deadline, [this, place](Result<AuthenticatedSocket> peer) {
      const auto self = shared_from_this();
      pending_.erase(place);
      peer ? on_accept_(std::move(*peer)) : note_refused(peer.error());
    });
    return {};
  }

  /// Any of the machine that has most of them: an honest peer on that very machine, whose handshake
  /// takes a moment, gets through now and then, as it would not if always the oldest went.
  std::list<LoopHandshake>::iterator one_to_make_room() {
    std::map<std::string, std::vector<std::list<LoopHandshake>::iterator>> machines;
    const auto* most = &machines[""];
    for (auto place = pending_.begin(); place != pending_.end(); ++place) {
      const Address& peer = place->peer();
      auto& places = machines[peer.family() == Address::Family::tcp ? peer.host() : ""];
      places.push_back(place);
      if (places.size() > most->size()) most = &places;
    }
    return (*most)[CounterRandom({entropy64()}).below(most->size())];
  }

  void note_refused(const Error& error) {
    // Who only hangs up wanted to know whether somebody listens.
    if (error.kind == ErrorKind::disconnected || ++refusals_ > refusals_logged_max) return;
    log_warning("net", "{}: turned away a connection: {}", address_.to_string(), error.describe());
  }

  Loop& loop_;
  const Address address_;
  AuthenticatedListenerOptions options_;
  const std::function<void(AuthenticatedSocket)> on_accept_;
  // Loop's thread.
  Listener listener_;
  Watch watch_;
  Timer pause_;
  std::list<LoopHandshake> pending_;
  int refusals_ = 0;
  bool stopped_ = false;
  bool is_short_ = false;  ///< of descriptors, since the last connection
};

Result<std::unique_ptr<AuthenticatedListener>> AuthenticatedListener::listen(
    Loop& loop, const Address& address, AuthenticatedListenerOptions options,
    std::function<void(AuthenticatedSocket)> on_accept) {
  TESON_TRY(options.tls, Tls::for_address(address, options.tls));
  TESON_TRY(Listener listener, State::bind(address, options));
  auto state =
      std::make_shared<State>(loop, std::move(listener), std::move(options), std::move(on_accept));
  state->start();
  return std::unique_ptr<AuthenticatedListener>(new AuthenticatedListener(std::move(state)));
}

AuthenticatedListener::AuthenticatedListener(std::shared_ptr<State> state)
    : state_(std::move(state)) {}
AuthenticatedListener::~AuthenticatedListener() {
  state_->stop();
}
const Address& AuthenticatedListener::address() const {
  return state_->address();
}
void AuthenticatedListener::renew() {
  state_->renew();
}

}  // namespace teson::net

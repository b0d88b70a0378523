#include "teson/torchft/server.h"

#include <chrono>
#include <mutex>
#include <utility>

#include <fmt/format.h>
#if __has_include(<google/protobuf/stubs/logging.h>)  // removed in protobuf 22
#include <google/protobuf/stubs/logging.h>
#endif

#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/net/address.h"
#include "teson/net/endpoint.h"
#include "teson/net/socket.h"
#include "teson/torchft/service.h"

namespace teson::torchft {
namespace {

constexpr std::int64_t option_ms_max =
    100'000'000'000;  // three years: far from overflow in nanoseconds
constexpr std::chrono::seconds shutdown_grace{1};

Result<void> check_ms(std::string_view name, std::int64_t value, std::int64_t least) {
  if (value >= least && value <= option_ms_max) return {};
  return fail(ErrorKind::invalid,
              fmt::format("{}: expected {} to {} ms, found {}", name, least, option_ms_max, value));
}

Result<void> check(const Options& options) {
  if (options.min_replicas < 1)
    return fail(ErrorKind::invalid, "min_replicas: expected at least 1, found 0");
  TESON_TRY_VOID(check_ms("join_timeout_ms", options.join_timeout_ms, 0));
  TESON_TRY_VOID(check_ms("quorum_tick_ms", options.quorum_tick_ms, 1));
  TESON_TRY_VOID(check_ms("heartbeat_timeout_ms", options.heartbeat_timeout_ms, 1));
  if (options.quorum_id < 0)
    return fail(ErrorKind::invalid,
                fmt::format("quorum_id: expected at least 0, found {}", options.quorum_id));
  return {};
}

LighthouseService::Settings settings_of(Options& options) {
  return {{options.min_replicas, std::chrono::milliseconds(options.join_timeout_ms),
           std::chrono::milliseconds(options.heartbeat_timeout_ms)},
          std::chrono::milliseconds(options.quorum_tick_ms),
          options.quorum_id,
          std::move(options.on_quorum)};
}

/// torchft's clients ping each minute, idle or not; grpc++ by default takes that for an attack and
/// hangs up. Without SO_REUSEPORT a second lighthouse on the port is refused instead of sharing its
/// members.
void set_transport(grpc::ServerBuilder& builder) {
  builder.AddChannelArgument(GRPC_ARG_KEEPALIVE_PERMIT_WITHOUT_CALLS, 1);
  builder.AddChannelArgument(GRPC_ARG_HTTP2_MIN_RECV_PING_INTERVAL_WITHOUT_DATA_MS, 0);
  builder.AddChannelArgument(GRPC_ARG_HTTP2_MAX_PING_STRIKES, 0);
  builder.AddChannelArgument(GRPC_ARG_ALLOW_REUSEPORT, 0);
  // A member whose machine vanished stops waiting here after at most 80 s; long before, its
  // heartbeats stopped counting.
  builder.AddChannelArgument(GRPC_ARG_KEEPALIVE_TIME_MS, 60'000);
  builder.AddChannelArgument(GRPC_ARG_KEEPALIVE_TIMEOUT_MS, 20'000);
}

Result<net::Address> address_to_bind(const std::string& bind) {
  auto address = net::Address::parse(bind);
  if (!address) return fail(std::move(address).error().in("bind address"));
  if (address->family() == net::Address::Family::tcp) return address;
  return fail(ErrorKind::invalid,
              fmt::format("bind address: expected host:port or [v6]:port, found '{}'", bind));
}

/// As in a URL: host:port or [v6]:port.
std::string authority(const std::string& host, int port) {
  const std::string text = net::Address::tcp(host, static_cast<std::uint16_t>(port))->to_string();
  return text.substr(text.find(':') + 1);
}

/// The host that others can use for what listens there: the one that was named; for every interface
/// this machine's name, or "localhost" if that name does not resolve.
std::string advertised_host(const net::Address& address) {
  if (address.host() != "0.0.0.0" && address.host() != "::") return address.host();
  const std::string name = host_name();
  if (const auto own = net::Address::tcp(name, 0); own && net::resolve(*own)) return name;
  log_warning(
      "torchft",
      "this machine's name '{}' does not resolve; members on other machines need its address",
      name);
  return "localhost";
}

}  // namespace

class Server::Impl {
 public:
  explicit Impl(Options options) : service_(settings_of(options)) {}
  ~Impl() { shutdown(); }

  Result<void> listen(const std::string& bind) {
    TESON_TRY(const auto address, address_to_bind(bind));
    // gRPC does not say why it cannot listen.
    TESON_TRY_VOID(net::Listener::listen(address, {.has_secret = true}));
    grpc::ServerBuilder builder;
    set_transport(builder);
    builder.AddListeningPort(authority(address.host(), address.port()),
                             grpc::InsecureServerCredentials(), &port_);
    builder.RegisterService(&service_);
    server_ = builder.BuildAndStart();
    if (!server_ || port_ <= 0)
      return fail(
          ErrorKind::failed,
          fmt::format("gRPC could not listen on '{}' though it was free a moment ago", bind));
    address_ = "http://" + authority(advertised_host(address), port_);
    return {};
  }

  void shutdown() {
    const std::lock_guard lock(mutex_);
    if (closed_) return;
    closed_ = true;
    service_.close();
    if (server_) server_->Shutdown(std::chrono::system_clock::now() + shutdown_grace);
  }

  const std::string& address() const { return address_; }
  int port() const { return port_; }
  const LighthouseService& service() const { return service_; }

 private:
#if __has_include(<google/protobuf/stubs/logging.h>)
  google::protobuf::LogSilencer
      silencer_;  // protobuf would write a line for each malformed request
#endif
  LighthouseService service_;  // outlives server_, which calls it
  std::unique_ptr<grpc::Server> server_;
  std::string address_;
  int port_ = 0;
  std::mutex mutex_;
  bool closed_ = false;
};

Server::Server(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}
Server::~Server() = default;

Result<std::unique_ptr<Server>> Server::start(Options options) {
  TESON_TRY_VOID(check(options));
  const auto bind = options.bind;
  auto impl = std::make_unique<Impl>(std::move(options));
  TESON_TRY_VOID(impl->listen(bind));
  return std::unique_ptr<Server>(new Server(std::move(impl)));
}

std::string Server::address() const {
  return impl_->address();
}
int Server::port() const {
  return impl_->port();
}

Status Server::status() const {
  Status status;
  impl_->service().inspect([&](const QuorumState& lighthouse) {
    const auto& state = lighthouse.state();
    status = {state.quorum_id, state.previous ? state.previous->size() : 0, lighthouse.waiting(),
              state.heartbeats.size(), lighthouse.reason()};
  });
  return status;
}

void Server::shutdown() {
  impl_->shutdown();
}

}  // namespace teson::torchft

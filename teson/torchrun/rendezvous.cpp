#include "teson/torchrun/rendezvous.h"

#include <chrono>
#include <cstdlib>
#include <memory>
#include <string>
#include <thread>

#include <fmt/format.h>
#include <netdb.h>
#include <nlohmann/json.hpp>
#include <sys/socket.h>

#include "teson/base/json.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/net/own_host.h"
#include "teson/torchrun/options.h"

namespace teson::torchrun {
namespace {

// Kubernetes publishes a pod's name some time after the pod has started.
constexpr Duration name_wait_max = std::chrono::minutes(10);

// Only one process can bind the endpoint, and only on its host. UDP leaves the port free for the
// controller, and nothing is ever read from it.
Result<Fd> claim_endpoint(const net::Address& endpoint) {
  const addrinfo hints{.ai_socktype = SOCK_DGRAM};
  const std::string port = std::to_string(endpoint.port());
  const Instant limit = now() + name_wait_max;
  addrinfo* found = nullptr;
  for (int tries = 0; ::getaddrinfo(endpoint.host().c_str(), port.c_str(), &hints, &found) != 0;
       ++tries) {
    const auto problem = fmt::format("the rendezvous host '{}' has no address", endpoint.host());
    if (now() > limit) return fail(ErrorKind::invalid, problem);
    if (tries == 0) console::tell_message(problem + " yet; trying again", "warning");
    std::this_thread::sleep_for(std::chrono::seconds(1));
  }
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> owned(found, ::freeaddrinfo);
  Fd claim(::socket(found->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  if (claim && ::bind(claim.get(), found->ai_addr, found->ai_addrlen) != 0) claim.reset();
  return claim;
}

Result<net::Address> endpoint_of(const job::Config& config, bool is_static) {
  std::string text = option(config, "rdzv-endpoint");
  if (text.empty()) {
    const std::string host = option(config, "master-addr");
    const std::string port = option(config, "master-port");
    text = fmt::format("{}:{}", host.empty() ? "127.0.0.1" : host, port.empty() ? "29500" : port);
  } else if (text.ends_with(']') || text.find(':') == std::string::npos) {
    text += is_static ? ":29500" : ":29400";
  }
  auto endpoint = net::Address::parse("tcp:" + text);
  if (endpoint && endpoint->port() != 0) return endpoint;
  return fail(
      ErrorKind::invalid,
      fmt::format("expected a rendezvous endpoint HOST:PORT with a fixed port, found '{}'", text));
}

}  // namespace

Result<std::optional<Rendezvous>> find_rendezvous(const job::Config& config) {
  const std::string node_rank = option(config, "node-rank");
  const bool is_named = !node_rank.empty() || !option(config, "rdzv-endpoint").empty() ||
                        !option(config, "master-addr").empty();
  const bool is_alone =
      config.cluster.shards == 1 &&
      (config.cluster.replicas == 1 || option(config, "rdzv-endpoint").ends_with(":0"));
  if (!is_named || is_alone || option(config, "standalone") == "1") return std::nullopt;
  const bool is_static = option(config, "rdzv-backend") == "static";
  TESON_TRY(const net::Address endpoint, endpoint_of(config, is_static));
  const std::string name =
      endpoint.to_string() + ' ' + (is_static ? "" : option(config, "rdzv-id"));
  if (is_static && parse_number<int>(node_rank).value_or(0) != 0) return Rendezvous{endpoint, name};
  TESON_TRY(Fd claim, claim_endpoint(endpoint));
  if (!claim && (!is_static || node_rank.empty())) return Rendezvous{endpoint, name};
  // The endpoint may be a service's address, and /etc/hosts may map a host's own name to loopback.
  TESON_TRY(std::string host, net::own_host_towards(endpoint));
  if (!endpoint.is_loopback() && (host.starts_with("127.") || host == "::1")) {
    TESON_TRY(const net::Address outward, hosts::listen_address({}));
    host = outward.host();
  } else if (claim) {
    host = endpoint.host();
  }
  TESON_TRY(const net::Address own, net::Address::tcp(host, endpoint.port()));
  return Rendezvous{own, name, true, std::move(claim)};
}

std::string describe_wait(const job::Config& config, const Rendezvous& rendezvous) {
  const bool is_by_rank =
      option(config, "rdzv-backend") == "static" && !option(config, "node-rank").empty();
  return fmt::format(
      "this node still waits for node 0 at {}. {}. If enough other nodes wait and share the run "
      "folder, one of them begins the run",
      rendezvous.address.to_string(),
      is_by_rank ? "Check that a launcher with --node-rank 0 runs there"
                 : "Check that one launcher's host has that address on an interface of its own");
}

// The name of a pod that has never started has no address.
Result<net::Address> stand_in_address(const net::Address& endpoint) {
  auto own = net::own_host_towards(endpoint).and_then(
      [](const std::string& host) { return net::Address::tcp(host, 0); });
  if (own && own->is_loopback() == endpoint.is_loopback()) return own;
  return hosts::listen_address({});
}

void export_to_node(const job::Config& config) {
  nlohmann::ordered_json own{{"command", config.script.command}};
  for (const char* const name :
       {"node-rank", "rdzv-id", "nproc-per-node", "module", "no-python", "run-path", "role",
        "log-dir", "redirects", "tee", "log-line-prefix-template", "local-ranks-filter"})
    own["options"][name] = option(config, name);
  ::setenv("TESON_LAUNCHER", dump_json(own).c_str(), 1);
}

}  // namespace teson::torchrun

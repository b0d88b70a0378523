#include "teson/hosts/launchers/host_launch.h"

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <optional>
#include <utility>

#include <arpa/inet.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <ifaddrs.h>
#include <netinet/in.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/net/own_host.h"

namespace teson::hosts {
namespace {

// Kept for documentation (RFC 5737), so nobody has it: the way there is the way out.
constexpr const char* elsewhere = "192.0.2.1";

// "user@node7" is node7.
std::string host_of(const std::string& name) {
  return name.substr(name.find('@') + 1);
}

// It must not ask for a password, and must notice that a machine is gone.
std::vector<std::string> ssh() {
  if (const char* other = std::getenv("TESON_SSH")) return {other};
  return {"ssh", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=5",
          "-oServerAliveCountMax=3"};
}

// sshd starts a command in the home folder, with few variables, and in any kind of shell.
std::string as_if_here(const std::string& agent) {
  std::error_code code;
  std::string script = fmt::format("cd {};", shell_word(std::filesystem::current_path(code)));
  for (const char* name : {"CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES",
                           "LD_LIBRARY_PATH", "PYTHONPATH", "HF_HOME"}) {
    // An empty list would hide all GPUs, and is meant for this host.
    if (const std::string value = variable(name); !value.empty())
      script += fmt::format(" export {}={};", name, shell_word(value));
  }
  // The admission check and the ranks of `teson torchrun` need these too. A host's own come first.
  for (const auto& [name, value] : nccl_environment(nullptr)) {
    if (const char* own = std::getenv(name.c_str()))
      script += fmt::format(" [ \"${0}\" ] || export {0}={1};", name, shell_word(own));
  }
  return "exec sh -c " + shell_word(fmt::format("{} exec {}", script, agent));
}

// Its IPv4 address, or else an IPv6 address that is not link-local.
Result<std::string> address_of_interface(const std::string& name) {
  ifaddrs* list = nullptr;
  if (::getifaddrs(&list) != 0) return fail_errno("listing the network interfaces", errno);
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owned(list, ::freeifaddrs);
  std::set<std::string> others;
  std::string found;
  for (const ifaddrs* each = list; each != nullptr; each = each->ifa_next) {
    const int family = each->ifa_addr != nullptr ? each->ifa_addr->sa_family : AF_UNSPEC;
    const auto* const four = reinterpret_cast<const sockaddr_in*>(each->ifa_addr);
    const auto* const six = reinterpret_cast<const sockaddr_in6*>(each->ifa_addr);
    if (family != AF_INET && (family != AF_INET6 || IN6_IS_ADDR_LINKLOCAL(&six->sin6_addr)))
      continue;
    others.insert(each->ifa_name);
    if (each->ifa_name != name) continue;
    char text[INET6_ADDRSTRLEN] = {};
    if (family == AF_INET) return ::inet_ntop(family, &four->sin_addr, text, sizeof(text));
    found = ::inet_ntop(family, &six->sin6_addr, text, sizeof(text));
  }
  if (!found.empty()) return found;
  return fail(ErrorKind::invalid,
              "--interface: '{}' has no address on this host; expected one of {}", name,
              fmt::join(others, ", "));
}

}  // namespace

bool uses_allocation(const HostsWanted& wanted) {
  return wanted.names.empty() && wanted.listen.empty() && own_launcher().nodes() > 0;
}

const Launcher* submits_to(const HostsWanted& wanted) {
  const bool is_open = wanted.names.empty() && wanted.listen.empty() && !wanted.from_here;
  return wanted.count > 0 && is_open && own_launcher().nodes() == 0 ? batch_launcher() : nullptr;
}

const Launcher* scheduler_of(const HostsWanted& wanted) {
  if (wanted.from_here) return batch_launcher();
  return own_launcher().nodes() > 0 ? &own_launcher() : nullptr;
}

// All others follow it: what is derived from an encrypted address is one, too.
Result<net::Address> listen_address(const HostsWanted& wanted) {
  if (!wanted.listen.empty()) {
    TESON_TRY(const auto named, net::Address::parse(wanted.listen));
    return net::Address::tcp(named.host(), named.port(), named.encrypted() || wanted.encrypt);
  }
  if (!wanted.interface.empty()) {
    TESON_TRY(const std::string host, address_of_interface(wanted.interface));
    return net::Address::tcp(host, 0, wanted.encrypt);
  }
  std::vector<std::string> others = wanted.names;
  if (others.empty()) {
    if (auto node = own_launcher().last_node(); !node.empty()) others.push_back(std::move(node));
  }
  others.insert(others.begin(), elsewhere);
  std::optional<net::Address> loopback;  // where this machine is one of them
  for (; !others.empty(); others.pop_back()) {
    const auto own = net::Address::tcp(host_of(others.back()), 1)
                         .and_then(net::own_host_towards)
                         .and_then([&](const std::string& host) {
                           return net::Address::tcp(host, 0, wanted.encrypt);
                         });
    if (own && !own->is_loopback()) return own;
    if (own) loopback = *own;
    // Names of ssh alone, or no name server, which takes seconds to miss: one is enough.
    if (!own) others.resize(std::min<std::size_t>(others.size(), 2));
  }
  if (loopback) return *loopback;
  return fail(ErrorKind::invalid,
              "at which address do other machines reach this one? Name its network with "
              "--interface, or outside SLURM give --listen tcp:HOST:0");
}

std::vector<AgentCommand> agent_commands(const HostsWanted& wanted, const job::RunPaths& paths,
                                         const std::string& run, const std::string& owner,
                                         const std::filesystem::path& programs,
                                         const std::set<std::string>& excluded) {
  const std::string agent = fmt::format("{} host --join -", wanted.container.teson(programs));
  std::vector<AgentCommand> commands;
  if (uses_allocation(wanted)) {
    commands = own_launcher().agents(agent, paths, wanted);
  } else if (wanted.from_here) {
    commands.push_back(batch_launcher()->agents_alone(agent, paths, run, wanted, excluded));
  } else if (wanted.has_local_agent) {
    commands.push_back({.where = "this host",
                        .words = {"sh", "-c", "exec " + agent},
                        .log_file = paths.logs() / "hosts.log"});
  }
  for (const std::string& name : wanted.names) {
    std::vector<std::string> words = ssh();
    append(words, {name, as_if_here(agent)});
    commands.push_back({.where = fmt::format("host '{}'", name),
                        .words = std::move(words),
                        .log_file = paths.logs() / fmt::format("host-{}.log", host_of(name))});
  }
  for (AgentCommand& command : commands)
    command.input = owner;
  return commands;
}

Result<void> check_hosts(const HostsWanted& wanted) {
  if (wanted.count_min > wanted.count) {
    return fail(ErrorKind::invalid, "--min-nodes {}: expected at most --nodes, {}",
                wanted.count_min, wanted.count);
  }
  if (wanted.from_here &&
      (!wanted.names.empty() || own_launcher().nodes() > 0 || !batch_launcher())) {
    return fail(ErrorKind::invalid,
                "--from-here has SLURM start agents for --nodes, on a machine that can submit jobs "
                "and is in none");
  }
  if (!wanted.names.empty() && wanted.count > static_cast<int>(wanted.names.size())) {
    return fail(ErrorKind::invalid, "--nodes {} are more than the machines of --hosts",
                wanted.count);
  }
  for (const std::string& name : wanted.names) {
    // Neither an option of ssh nor a path of a log.
    if (!name.empty() && name.front() != '-' && !contains(name, '/')) continue;
    return fail(ErrorKind::invalid,
                "--hosts: expected names of machines, separated by commas; found '{}'", name);
  }
  if (wanted.health == HealthMode::ignore && !wanted.deep_check.command.empty())
    return fail(ErrorKind::invalid,
                "--health ignore turns --deep-check off too; to only log what the check finds, "
                "give --health observe");
  for (const Launcher* launcher : launchers())
    TESON_TRY_VOID(launcher->check(wanted));
  const bool has_srun = wanted.from_here || (wanted.names.empty() && wanted.listen.empty());
  const bool has_ssh = !wanted.names.empty() && wanted.container.srun_options().empty();
  if (wanted.container && (wanted.count == 0 || (!has_srun && !has_ssh && !wanted.are_borrowed))) {
    return fail(ErrorKind::invalid,
                "--container applies to the agents that SLURM starts (--nodes), or, if it is a "
                "command, to those of --hosts. Start your own agents inside their containers");
  }
  if (uses_allocation(wanted) &&
      (wanted.count_min > 0 ? wanted.count_min : wanted.count) > own_launcher().nodes()) {
    return fail(ErrorKind::invalid, "--nodes {} are more than the {} of this {} job", wanted.count,
                own_launcher().nodes(), own_launcher().name());
  }
  if (wanted.listen.empty()) return {};
  const auto address = net::Address::parse(wanted.listen);
  if (!address) return fail(address.error().in("--listen"));
  const bool anywhere = address->host() == "0.0.0.0" || address->host() == "::";
  if (address->family() == net::Address::Family::tcp && !anywhere) return {};
  return fail(ErrorKind::invalid,
              "--listen: other machines cannot reach '{}'; expected tcp:HOST:PORT", wanted.listen);
}

}  // namespace teson::hosts

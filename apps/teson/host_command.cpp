#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <filesystem>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <poll.h>
#include <unistd.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/actor/host_agent.h"
#include "teson/actor/log_relay.h"
#include "teson/actor/proc.h"
#include "teson/base/clock.h"
#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/world.h"
#include "teson/controller/takeover/lease.h"
#include "teson/controller/takeover/succession.h"
#include "teson/hosts/allocation.h"
#include "teson/hosts/health/deep_check_runner.h"
#include "teson/hosts/health/machine_health.h"
#include "teson/hosts/host_files.h"
#include "teson/hosts/launchers/agents.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/local_gpus.h"
#include "teson/job/run_folder.h"
#include "teson/job/run_signals.h"
#include "teson/job/summary.h"
#include "teson/net/address.h"
#include "teson/net/certificates.h"
#include "teson/torchrun/links.h"

namespace teson::apps {
namespace {

constexpr std::chrono::seconds look_interval{1};
// A node of `teson torchrun` waits for its controller as long as for torchrun's rendezvous.
constexpr int job_join_s = 600;
constexpr int job_lost_s = 60;

struct HostArguments {
  std::string join;
  int give_up_s = 0;
  std::optional<std::uint64_t> rank;  // in the allocation whose folder is `join`
  std::string name;
  // Set if it serves one job of `teson torchrun`, and ends with it.
  TorchrunService torchrun;
};

struct Owner {
  std::string address;
  std::string secret;
  bool operator==(const Owner&) const = default;
};

// What the controller of a run gives to the ssh or srun that starts this: address and secret in a
// line.
constexpr const char* by_input = "-";
constexpr std::size_t line_bytes_max = 1024;

Result<Owner> read_owner() {
  const auto given = take_variable(hosts::owner_variable);
  std::string line = given ? *given + '\n' : "";
  for (char byte = 0; !line.ends_with('\n') && line.size() < line_bytes_max &&
                      ::read(STDIN_FILENO, &byte, 1) == 1;)
    line += byte;
  if (const std::size_t space = line.find(' '); line.ends_with('\n') && space != line.npos)
    return Owner{line.substr(0, space), line.substr(space + 1, line.size() - space - 2)};
  return fail(ErrorKind::invalid, "expected ADDRESS SECRET in the first line of the input");
}

Owner at_address(const std::string& address) {
  return {address, hosts::variable(hosts::secret_variable)};
}

// An address, or the folder of a run, where its controller has left its own. Each controller of the
// run has another one.
Result<Owner> find_owner(const std::string& join) {
  // A folder may come later.
  std::error_code code;
  const bool is_folder = std::filesystem::is_directory(join, code) ||
                         (!join.starts_with("unix:") && contains(join, '/') &&
                          !std::filesystem::is_socket(join, code));
  if (!is_folder) return at_address(join);
  const job::RunPaths paths{join};
  TESON_TRY(auto address, read_file(paths.controller(), net::Address::host_bytes_max + 32));
  TESON_TRY(auto secret, job::read_secret(paths.secret()));
  return Owner{std::move(address), std::move(secret)};
}

Result<Owner> find_owner(const HostArguments& arguments, const job::RunPaths& paths,
                         bool is_taken_over) {
  if (arguments.torchrun.find_folder && is_taken_over) return find_owner(paths.dir.string());
  TESON_TRY(Owner owner, find_owner(arguments.join));
  if (!arguments.torchrun.find_folder || !owner.secret.empty()) return owner;
  const auto secret = job::read_secret(paths.secret());
  if (secret) return Owner{owner.address, *secret};
  return fail(ErrorKind::failed,
              secret.error().message + "; nodes that share no run folder need TESON_JOB_SECRET");
}

void say(const std::string& line) {
  fmt::print("teson host: {}\n", line);
  std::fflush(stdout);
}

// What the agent's main loop shares with its actors.
struct AgentFlags {
  std::atomic<bool> leaves = false;        // this agent is to end
  std::atomic<bool> is_dismissed = false;  // it is to wait for its allocation's next program
  std::atomic<int> job_status = -1;
};

/// `flags` outlives what is returned.
Result<std::unique_ptr<actor::HostServer>> serve(const Owner& owner, const HostArguments& arguments,
                                                 AgentFlags& flags) {
  actor::HostAgentOptions options;
  TESON_TRY(options.address, net::Address::parse(owner.address));
  options.secret = owner.secret;
  if (const auto name = hosts::own_launcher().node_name(); !name.empty()) options.name = name;
  if (!arguments.name.empty()) options.name = arguments.name;
  hosts::AllocationPlace place;
  if (arguments.rank) place = {arguments.join, *arguments.rank};
  options.serve = [&flags, place](actor::Proc& proc) {
    proc.serve<hosts::AllocationMember>([&flags, place](const actor::ProcContext&) {
      return std::make_unique<hosts::AllocationMember>(place, flags.is_dismissed);
    });
    proc.serve<torchrun::JobEnd>([&](const actor::ProcContext&) {
      return std::make_unique<torchrun::JobEnd>(flags.job_status);
    });
    proc.serve<hosts::HostFiles>(
        [](const actor::ProcContext&) { return std::make_unique<hosts::OwnFiles>(); });
    proc.serve<hosts::DeepCheckRunner>(
        [&](const actor::ProcContext&) { return std::make_unique<hosts::DeepCheckRunner>(proc); });
    proc.serve<hosts::MachineHealth>([&](const actor::ProcContext&) {
      return std::make_unique<hosts::OwnHealth>(proc, flags.leaves);
    });
  };
  options.say = say;
  options.launcher = actor::relaying_launcher();
  return actor::HostServer::start(std::move(options));
}

// Whoever started this has ended, or has closed the connection over which it did.
bool input_has_ended() {
  pollfd input{.fd = STDIN_FILENO, .events = POLLIN, .revents = 0};
  char byte = 0;
  return ::poll(&input, 1, 0) > 0 && ::read(STDIN_FILENO, &byte, 1) <= 0;
}

// An agent's part in replacing a lost controller. It needs the run's folder.
class Deputy {
 public:
  explicit Deputy(const HostArguments& arguments)
      : service_(arguments.torchrun),
        find_dir_(arguments.torchrun.find_folder),
        paths_{find_dir_ ? find_dir_().string() : arguments.join} {}

  const job::RunPaths& paths() const { return paths_; }

  // `owner`: the address of the controller that it serves now, or empty.
  void look(const std::string& owner) {
    if (const auto dir = find_dir_ ? find_dir_() : paths_.dir; dir != paths_.dir) {
      paths_.dir = dir;
      lease_ = controller::LeaseWatch(paths_);
    }
    if (!owner.empty() && std::exchange(find_dir_, {})) service_.on_first_controller();
    if (!owner.empty() && address_.empty())
      address_ = controller::successor_address(owner).value_or("");
    if (!owner.empty()) may_claim_until_ = now() + controller::LeaseWatch::claim_window;
    // Thousands of agents should not keep a file server busy while all is well.
    if (owner.empty() || !lease_.has_seen_holder()) lease_.look();
  }
  // A new session does not know of this agent before it joins, and so expects no claim from it.
  void on_new_owner() {
    if (!knows_successor()) may_claim_until_ = {};
  }
  bool knows_successor() const { return lease_.has_seen_holder() && lease_.is_of_successor(); }
  bool awaits_successor() const { return knows_successor() && lease_.is_held(); }
  // A controller that holds the lease has come, even if this agent cannot reach it.
  bool stops_waiting() const { return find_dir_ && !lease_.is_held() && service_.stops_waiting(); }

  // It returns only if the lease is not to be had, or with an error.
  Result<void> try_takeover(std::unique_ptr<actor::HostServer>& server) {
    if (now() > may_claim_until_) return {};
    const auto claimed =
        lease_.has_seen_holder() && !address_.empty() ? lease_.claim() : std::nullopt;
    if (!claimed) return {};
    server.reset();
    return controller::become_controller(paths_, *claimed, address_);
  }
  void give_up() const {
    const auto summary = job::read_summary(paths_.summary());
    if (!lease_.is_held())
      hosts::own_launcher().release_orphaned_job(!summary || summary->status != "completed");
  }

 private:
  const TorchrunService& service_;
  std::function<std::filesystem::path()> find_dir_;  // until it has met its controller
  job::RunPaths paths_;
  controller::LeaseWatch lease_{paths_};
  std::string address_;
  Instant may_claim_until_{};
};

// A launcher of `teson torchrun` has no such option.
const char* advice_on_giving_up(const HostArguments& arguments) {
  return arguments.torchrun.find_folder ? "; check the controller's node" : " (--give-up)";
}

// What ends this agent. Of those that a run has started it is the run alone. SIGUSR1 and SIGUSR2
// are taken only to be dropped: SLURM's --signal also reaches the controller, which acts on it.
sigset_t block_ending_signals(bool is_started_by_run) {
  sigset_t ending = job::heeded_signals();
  if (is_started_by_run) sigemptyset(&ending);
  pthread_sigmask(SIG_BLOCK, &ending, nullptr);
  return ending;
}

// Waits until the next look, and returns whether a signal ends this agent at once.
bool is_ended_by_signal(const sigset_t& ending, const actor::HostServer* server,
                        AgentFlags& flags) {
  const timespec interval{.tv_sec = look_interval.count(), .tv_nsec = 0};
  const int signal = sigtimedwait(&ending, nullptr, &interval);
  if (signal < 0 || signal == SIGUSR1 || signal == SIGUSR2) return false;
  if (signal != SIGTERM || flags.leaves || server == nullptr || !server->is_busy()) return true;
  flags.leaves = true;
  say("told to end: the run moves its work elsewhere, if it can. To end at once, tell it again");
  return false;
}

// Serves one program after another, each with its own variables.
int serve_allocation(const HostArguments& arguments) {
  const sigset_t ending = block_ending_signals(false);
  AgentFlags flags;
  std::unique_ptr<actor::HostServer> server;
  std::optional<hosts::Attachment> served;
  hosts::VariableChanges undoing;
  std::string problem;
  Instant program_seen = now();
  do {
    if (flags.leaves && !server->is_busy()) break;
    const bool is_dismissed = flags.is_dismissed.exchange(false);
    if (server && server->has_owner() && !is_dismissed) {
      // The folder may stall, so the agent leaves it alone meanwhile.
      program_seen = now();
      continue;
    }
    if (flags.leaves) break;
    if (const auto found = hosts::read_attachment(arguments.join); !found) {
      server.reset();
      served.reset();
      if (std::exchange(problem, found.error().message) != found.error().message)
        say(fmt::format("waiting for a program ({})", problem));
    } else if (*found != served || is_dismissed) {
      // No other thread reads the environment once the server is gone.
      server.reset();
      hosts::change_variables(undoing);
      undoing = hosts::change_variables(found->variables);
      auto started = serve({found->address, found->secret}, arguments, flags);
      if (!started) say("cannot serve this program: " + started.error().message);
      if (started) server = std::move(*started);
      served = *found;
    }
    if (arguments.give_up_s > 0 &&
        now() > program_seen + std::chrono::seconds(arguments.give_up_s)) {
      say(fmt::format("ending, since no program has used this host for {} s", arguments.give_up_s));
      hosts::own_launcher().release_orphaned_job(false);
      return nobody_came;
    }
  } while (!is_ended_by_signal(ending, server.get(), flags));
  say("ending, and the processes of this host with it");
  return ExitStatus::interrupted;
}

int run_host(const HostArguments& arguments) {
  if (arguments.rank) return serve_allocation(arguments);
  // Bad TLS settings are reported now, not when a run appears in the folder.
  if (const auto tls = net::Tls::from_environment(); !tls) return report(tls.error());
  const bool is_started_by_run = arguments.join == by_input;
  std::optional<Owner> given;
  if (is_started_by_run) {
    // Schedulers send them to every process of a run, in which the controller alone acts on them.
    job::leave_signals_to_controller();
    auto read = read_owner();
    if (!read) return report(read.error().in("--join -"));
    given = std::move(*read);
  }
  const sigset_t ending = block_ending_signals(is_started_by_run);

  hosts::publish_gpus();
  AgentFlags flags;
  int give_up_s = arguments.give_up_s;
  std::unique_ptr<actor::HostServer> server;
  const auto watch_lost_nodes = hosts::own_launcher().lost_node_watch();
  Deputy deputy(arguments);
  Owner served;
  std::string problem;
  Instant owner_seen = now();
  while (!flags.leaves || server->is_busy()) {
    // While it has a controller, it leaves the run folder alone, since that may stall.
    Result<Owner> owner = given.value_or(served);
    if (!given && !(server && server->has_owner()))
      owner = find_owner(arguments, deputy.paths(), deputy.knows_successor());
    if (owner && *owner != served) {
      server.reset();
      auto started = serve(*owner, arguments, flags);
      if (!started) return report(started.error().in("--join"));
      server = std::move(*started);
      served = *owner;
      deputy.on_new_owner();
    } else if (!owner && !server && owner.error().message != problem) {
      problem = owner.error().message;
      say(fmt::format("no run goes on in '{}' yet ({}); trying on", arguments.join, problem));
    }
    if (is_started_by_run && input_has_ended()) return ExitStatus::done;
    const bool has_owner = server && server->has_owner();
    if (!given) deputy.look(has_owner ? served.address : "");
    if (deputy.stops_waiting()) return stopped_waiting;
    if (has_owner || deputy.awaits_successor()) owner_seen = now();
    if (!has_owner && !flags.leaves && flags.job_status < 0) {
      if (const auto tried = deputy.try_takeover(server); !tried) return report(tried.error());
    }
    if (arguments.torchrun.find_folder && flags.job_status >= 0 && !has_owner)
      return flags.job_status;
    if (arguments.torchrun.find_folder && has_owner) give_up_s = job_lost_s;
    if (give_up_s > 0 && now() > owner_seen + std::chrono::seconds(give_up_s)) {
      report({ErrorKind::timed_out, fmt::format("nobody to serve for {} s{}", give_up_s,
                                                advice_on_giving_up(arguments))});
      if (!is_started_by_run) deputy.give_up();
      return nobody_came;
    }
    watch_lost_nodes(has_owner);
    if (is_ended_by_signal(ending, server.get(), flags)) break;
  }
  say("ending, and the processes of this host with it");
  return ExitStatus::interrupted;
}

}  // namespace

int serve_torchrun_job(const std::string& address, const TorchrunService& service) {
  return run_host(HostArguments{.join = address, .give_up_s = job_join_s, .torchrun = service});
}

void add_host(Commands& commands) {
  auto [command, arguments] = commands.add(
      "host",
      "Run the host agent, which starts and monitors processes on this machine for a controller",
      run_host);
  command->footer(
      "The controller is the command of a run, or an actor program; its processes stop when it "
      "exits.\n"
      "Environment:\n"
      "  TESON_JOB_SECRET: shared secret; optional on loopback, on Unix sockets and with mutual "
      "TLS\n"
      "  TESON_TLS_CERT, TESON_TLS_KEY, TESON_TLS_CA: PEM files for mutual TLS on TCP connections\n"
      "Example:\n  teson host --join /shared/runs/job");
  command
      ->add_option("--join", arguments->join,
                   "Connect to the controller at this address (tcp:HOST:PORT, tls:HOST:PORT "
                   "or unix:/PATH) or of this run folder, retrying until it is up. With -, "
                   "read ADDRESS SECRET from stdin and exit when stdin closes")
      ->required();
  command
      ->add_option("--give-up", arguments->give_up_s,
                   "Exit with status 3 after this many seconds without a controller")
      ->check(number_from(1, 86'400));
  command->add_option("--rank", arguments->rank,
                      "Be this host of the teson.job allocation whose folder is --join");
  command->add_option("--name", arguments->name, "Name of this host in messages and logs");
}

}  // namespace teson::apps

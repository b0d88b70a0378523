#include <csignal>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <system_error>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/actor/proc.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/log.h"
#include "teson/base/parse_number.h"
#include "teson/job/run_signals.h"
#include "teson/net/address.h"
#include "teson/net/certificates.h"
#include "teson/net/loop.h"
#include "teson/quorum/lighthouse_server.h"
#include "teson/torchft/server.h"

namespace teson::apps {
namespace {

CLI::Validator count() {
  return number_from(1, 100'000);
}
CLI::Validator milliseconds() {
  return number_from(0, 86'400'000);
}

struct LighthouseArguments {
  torchft::Options torchft;
  std::string quorum_id_file;
  std::string job_bind;
  std::string job = "run";
  std::string record = "lighthouse.record";
  std::int32_t replicas = 1;
  int heartbeat_ms = 100;
};

Result<std::unique_ptr<quorum::LighthouseServer>> serve_job(net::Loop& loop,
                                                            const LighthouseArguments& arguments) {
  quorum::LighthouseOptions options;
  TESON_TRY(options.address, net::Address::parse(arguments.job_bind));
  options.job = arguments.job;
  if (const char* secret = std::getenv(hosts::secret_variable)) options.secret = secret;
  options.heartbeat = std::chrono::milliseconds(arguments.heartbeat_ms);
  options.replicas_expected = arguments.replicas;
  options.replicas_min = static_cast<std::int32_t>(arguments.torchft.min_replicas);
  options.record_path = arguments.record;
  options.on_failed = [](const Error& error) {
    log_error("lighthouse", "{}; ending, so that another can take over from the record",
              error.message);
    std::_Exit(ExitStatus::failed);
  };
  return quorum::LighthouseServer::start(loop, std::move(options));
}

// torchft's clients take an id that is not new for an unchanged quorum, so ids must go on rising
// when a lighthouse is started again.
Result<void> keep_quorum_id(torchft::Options& options, const std::filesystem::path& path) {
  if (file_exists(path)) {
    TESON_TRY(const std::string text, read_file(path, 32));
    const auto id = parse_number<std::int64_t>(std::string_view(text).substr(0, text.size() - 1));
    if (!id || *id < 0 || !text.ends_with('\n')) {
      return fail(
          ErrorKind::invalid,
          fmt::format(
              "'{}' holds no quorum id; name another file with --quorum-id-file, or remove it",
              path.string()));
    }
    options.quorum_id = *id;
  } else {
    TESON_TRY_VOID(write_file_atomic(path, "0\n"));
  }
  options.on_quorum = [path, mutex = std::make_shared<std::mutex>(), newest = options.quorum_id](
                          std::int64_t id, std::size_t) mutable {
    const std::lock_guard lock(*mutex);
    if (id <= newest) return;
    newest = id;
    if (const auto kept = write_file_atomic(path, fmt::format("{}\n", id)); !kept)
      log_error("lighthouse", "{}", kept.error().message);
  };
  return {};
}

void warn_if_open(const std::string& bind) {
  const auto address = net::Address::parse(bind);
  if (!address || address->is_loopback()) return;
  log_warning("lighthouse",
              "every machine that reaches {} can take part: torchft's protocol knows no "
              "authentication. Bind it where only the job's machines are",
              bind);
}

// Under a controller: ends with it, or when it asks. Otherwise: until a signal.
Result<void> run_lighthouse(LighthouseArguments arguments) {
  if (arguments.torchft.bind.empty() && arguments.job_bind.empty()) {
    return fail(ErrorKind::invalid,
                "a lighthouse needs --bind (for torchft clients), --job-bind (for teson's "
                "workers), or both");
  }
  if (actor::Proc::is_child()) job::leave_signals_to_controller();
  sigset_t signals;
  sigemptyset(&signals);
  sigaddset(&signals, SIGINT);
  sigaddset(&signals, SIGTERM);
  pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  std::unique_ptr<actor::Proc> proc;
  if (actor::Proc::is_child()) {
    TESON_TRY(proc, actor::Proc::attach());
  }
  net::Loop loop("teson-quorum");
  std::unique_ptr<quorum::LighthouseServer> job_server;
  std::unique_ptr<torchft::Server> torchft_server;
  if (!arguments.job_bind.empty()) {
    TESON_TRY(job_server, serve_job(loop, arguments));
    const std::string where = fmt::format("lighthouse for job '{}' listening on: {}", arguments.job,
                                          job_server->address().to_string());
    if (proc) log_info("lighthouse", "{}", where);
    if (!proc) fmt::print("{}\n", where);
    std::fflush(stdout);
  }
  if (!arguments.torchft.bind.empty()) {
    TESON_TRY(const auto tls, net::TlsFiles::from_environment());
    if (!tls.certificate.empty()) {
      return fail(ErrorKind::invalid,
                  "--bind: torchft's clients do not speak TLS; unset TESON_TLS_* to serve them "
                  "unencrypted");
    }
    if (!arguments.quorum_id_file.empty())
      TESON_TRY_VOID(keep_quorum_id(arguments.torchft, arguments.quorum_id_file));
    warn_if_open(arguments.torchft.bind);
    TESON_TRY(torchft_server, torchft::Server::start(arguments.torchft));
    fmt::print("lighthouse for torchft listening on: {}\n", torchft_server->address());
    std::fflush(stdout);
  }
  if (proc) {
    proc->start();
    proc->wait();
  } else {
    int signal = 0;
    sigwait(&signals, &signal);
  }
  return {};
}

}  // namespace

void add_lighthouse(Commands& commands) {
  auto [command, arguments] =
      commands.add("lighthouse",
                   "Run a standalone quorum server for Tesón workers or unmodified torchft clients",
                   run_lighthouse);
  arguments->torchft.bind.clear();
  auto& torchft = arguments->torchft;
  command->add_option("--bind", torchft.bind,
                      "host:port for torchft clients; their protocol is unauthenticated");
  command->add_option("--min-replicas", torchft.min_replicas, "Minimum replicas in a quorum")
      ->check(count())
      ->capture_default_str();
  command
      ->add_option("--join-timeout-ms", torchft.join_timeout_ms,
                   "How long a majority waits for live replicas that have not joined")
      ->check(milliseconds())
      ->capture_default_str();
  command
      ->add_option("--quorum-tick-ms", torchft.quorum_tick_ms,
                   "Interval between checks of a pending quorum")
      ->check(milliseconds())
      ->capture_default_str();
  command
      ->add_option("--heartbeat-timeout-ms", torchft.heartbeat_timeout_ms,
                   "Time without a heartbeat before a replica counts as dead")
      ->check(milliseconds())
      ->capture_default_str();
  command->add_option(
      "--quorum-id-file", arguments->quorum_id_file,
      "File that persists the torchft quorum id, so that ids keep increasing across restarts");
  command->add_option("--job-bind", arguments->job_bind,
                      "unix:PATH or tcp:HOST:PORT for Tesón workers; port 0 picks and prints a "
                      "free port. Requires TESON_JOB_SECRET, except on loopback and Unix sockets");
  command
      ->add_option("--job", arguments->job,
                   "The job's run.name; workers of other jobs are rejected")
      ->capture_default_str();
  command->add_option("--replicas", arguments->replicas, "Number of replicas in the job")
      ->check(count())
      ->capture_default_str();
  command->add_option("--record", arguments->record, "File that persists membership epochs")
      ->capture_default_str();
  command
      ->add_option("--heartbeat-ms", arguments->heartbeat_ms,
                   "Heartbeat interval, from which failure timeouts derive")
      ->check(number_from(1, 60'000))
      ->capture_default_str();
}

}  // namespace teson::apps

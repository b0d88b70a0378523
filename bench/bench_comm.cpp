// Times the host communicator between processes of this machine: over Unix sockets, over TCP, and
// encrypted.
//   bench_comm [--json] [--quick]

#include <chrono>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <functional>
#include <future>
#include <string>
#include <vector>

#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "bench/figures.h"
#include "teson/base/clock.h"
#include "teson/comm/host_transport.h"
#include "teson/net/socket.h"

namespace {

using namespace teson;
using namespace teson::bench;

constexpr std::size_t gradient_floats = 3 << 20;  // 12 MiB
constexpr std::size_t tile_floats = 1 << 18;

double seconds_since(Instant start) {
  return to_seconds(now() - start);
}

/// A port that is free now.
net::Address free_address(const std::string& scheme) {
  const auto any = net::Address::parse(scheme + ":127.0.0.1:0").value();
  return net::Listener::listen(any, {.has_secret = true}).value().address();
}

void wait_for_listener(const net::Address& address) {
  while (!net::connect(address, now() + std::chrono::seconds(1)))
    ::usleep(1000);
}

/// A process a rank, each of which runs the body. All are forked, so that none inherits threads of
/// an earlier measurement's connections. `scheme`: of their addresses.
void in_processes(int size, const std::string& scheme,
                  const std::function<void(comm::Communicator&)>& body) {
  char folder[] = "/tmp/teson_bench_XXXXXX";
  if (::mkdtemp(folder) == nullptr) give_up("cannot make a folder under /tmp");
  std::vector<net::Address> addresses;
  for (int rank = 0; rank < size; ++rank) {
    addresses.push_back(
        scheme == "unix"
            ? net::Address::unix_path(std::string(folder) + "/" + std::to_string(rank)).value()
            : free_address(scheme));
  }
  const auto run = [&](int rank) {
    comm::HostTransportOptions options;
    options.address = addresses[static_cast<std::size_t>(rank)];
    options.job_id = "bench";
    options.secret = "a secret";
    auto transport = comm::HostTransport::listen(options);
    if (!transport) give_up(transport.error().describe());
    for (const net::Address& address : addresses)
      wait_for_listener(address);
    auto communicator = (*transport)->connect({.epoch = 1, .rank = rank, .addresses = addresses});
    if (!communicator) give_up(communicator.error().describe());
    body(**communicator);
    if (auto last = (*communicator)->barrier().wait(); !last) give_up(last.error().describe());
  };
  std::vector<pid_t> children;
  for (int rank = 0; rank < size; ++rank) {
    const pid_t child = ::fork();
    if (child == 0) {
      ::prctl(PR_SET_PDEATHSIG, SIGKILL);
      run(rank);
      ::_exit(0);
    }
    children.push_back(child);
  }
  int failed = 0;
  for (const pid_t child : children) {
    int status = 0;
    ::waitpid(child, &status, 0);
    failed |= status;
  }
  std::filesystem::remove_all(folder);
  if (failed != 0) std::exit(1);
}

void bench_latency(const Options& options, int size, const std::string& scheme) {
  const int rounds = options.quick ? 200 : 3000;
  in_processes(size, scheme, [&](comm::Communicator& communicator) {
    std::vector<std::byte> in(64);
    std::vector<std::byte> out(64 * static_cast<std::size_t>(size));
    std::vector<double> times;
    for (int round = 0; round < rounds; ++round) {
      const Instant start = now();
      if (const auto result = communicator.all_gather(in, out).wait(); !result)
        give_up(result.error().describe());
      times.push_back(seconds_since(start) * 1e6);
    }
    if (communicator.rank() == 0) {
      print_figure(options.json,
                   "comm.all_gather_64B." + scheme + "." + std::to_string(size) + "ranks.p50",
                   quantile_of(times, 0.5), "us");
    }
  });
}

void bench_reduce_parts(const Options& options, int size, const std::string& scheme) {
  const int rounds = options.quick ? 3 : 30;
  in_processes(size, scheme, [&](comm::Communicator& communicator) {
    const std::vector<float> own(gradient_floats, 0.5f);
    std::vector<float> out(gradient_floats);
    std::vector<std::uint64_t> digests((gradient_floats + tile_floats - 1) / tile_floats);
    std::vector<double> times;
    for (int round = 0; round < rounds + 1; ++round) {
      comm::ReduceParts parts;
      parts.elements = gradient_floats;
      parts.tile_elements = tile_floats;
      parts.lanes = size;
      for (int rank = 0; rank < size; ++rank)
        parts.held.push_back({{0, rank}});
      parts.own_parts = {own.data()};
      parts.out = out.data();
      parts.tile_digests = digests.data();
      if (const auto ready = communicator.barrier().wait(); !ready)
        give_up(ready.error().describe());
      const Instant start = now();
      if (const auto result = communicator.reduce_parts(std::move(parts)).wait(); !result)
        give_up(result.error().describe());
      if (round > 0) times.push_back(seconds_since(start));
    }
    if (communicator.rank() != 0) return;
    const std::string name =
        "comm.reduce_parts_12MiB." + scheme + "." + std::to_string(size) + "ranks";
    print_figure(options.json, name + ".p50", quantile_of(times, 0.5) * 1e3, "ms");
    print_figure(options.json, name,
                 gradient_floats * sizeof(float) / quantile_of(times, 0.5) / 1e9, "GB/s");
  });
}

/// From an abort to the end of an operation that waits for a peer. Both ranks are in this process.
void bench_abort(const Options& options) {
  const auto listen = [](const net::Address& address) {
    return comm::HostTransport::listen({.address = address, .job_id = "bench"}).value();
  };
  std::vector<net::Address> addresses{free_address("tcp")};
  const auto first = listen(addresses[0]);
  addresses.push_back(free_address("tcp"));
  const auto second = listen(addresses[1]);
  std::vector<double> times;
  for (std::uint64_t epoch = 1; epoch <= (options.quick ? 5U : 100U); ++epoch) {
    auto connecting = std::async(std::launch::async, [&] {
      return second->connect({.epoch = epoch, .rank = 1, .addresses = addresses}).value();
    });
    const auto own = first->connect({.epoch = epoch, .rank = 0, .addresses = addresses}).value();
    const auto peer = connecting.get();
    const auto work = own->barrier();
    ::usleep(10'000);
    const Instant start = now();
    own->abort(Error{ErrorKind::aborted, "epoch fenced"});
    if (work.wait()) give_up("a barrier has ended without its peer");
    times.push_back(seconds_since(start) * 1e3);
  }
  print_figure(options.json, "comm.abort.p50", quantile_of(times, 0.5), "ms");
  print_figure(options.json, "comm.abort.max", quantile_of(times, 1), "ms");
}

void bench_memcpy(const Options& options) {
  const std::vector<float> source(gradient_floats, 0.5f);
  std::vector<float> target(gradient_floats);
  std::vector<double> times;
  for (int round = 0; round < (options.quick ? 5 : 50); ++round) {
    const Instant start = now();
    std::memcpy(target.data(), source.data(), gradient_floats * sizeof(float));
    times.push_back(seconds_since(start));
    if (target[gradient_floats / 2] != 0.5f) std::abort();
  }
  print_figure(options.json, "memcpy_12MiB",
               gradient_floats * sizeof(float) / quantile_of(times, 0.5) / 1e9, "GB/s");
}

}  // namespace

int main(int argc, char** argv) {
  const auto options = Options::parse(argc, argv);
  bench_memcpy(options);
  for (const char* scheme : {"unix", "tcp", "tls"}) {
    for (const int size : {2, 3}) {
      bench_latency(options, size, scheme);
      bench_reduce_parts(options, size, scheme);
    }
  }
  bench_abort(options);  // last, since it starts threads and the others fork
  return 0;
}

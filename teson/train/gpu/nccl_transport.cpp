#include "teson/train/gpu/nccl_transport.h"

#include <algorithm>
#include <array>
#include <chrono>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <thread>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/clock.h"
#include "teson/base/hash.h"
#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/base/world.h"
#include "teson/comm/command_queue.h"
#include "teson/plan/device_buffers.h"
#include "teson/train/arrays.h"
#include "teson/train/gpu/call_thread.h"
#include "teson/train/group.h"
#include "teson/train/parallel/column.h"

namespace teson::train {
namespace {

using cuda::NcclApi;

constexpr std::chrono::seconds connect_usual{20};
// ncclCommAbort can hang beside another communicator (nccl#1013).
constexpr std::chrono::seconds abort_max{20};
constexpr auto abort_report_interval = std::chrono::milliseconds(100);
// A wait yields for so long, and then sleeps as long between polls.
constexpr std::chrono::microseconds poll_interval{200};
// The CPU time of these polls shows that a starting worker is not hung.
constexpr std::chrono::milliseconds connect_poll_interval{2};
// A call that does not wait for peers returns within this time, and need not be abandoned.
constexpr std::chrono::milliseconds return_usual{100};

bool is_error(int result) {
  return result != NcclApi::success && result != NcclApi::in_progress;
}

// Returns the first error of the calls, which pass their results to `note`.
template <typename Calls>
int in_group(const NcclApi& api, const Calls& calls) {
  int result = api.group_start();
  const auto note = [&](int next) { result = is_error(result) ? result : next; };
  calls(note);
  note(api.group_end());
  return result;
}

// The current GPU and the profiler's range belong to a thread, so another thread needs its own.
std::function<int()> on_gpu(const cuda::Runtime& runtime, const char* name,
                            std::function<int()> call) {
  return [runtime, name, call = std::move(call)] {
    constexpr int unhandled_cuda_error = 1;  // ncclResult_t
    if (runtime.set_device(runtime.device) != 0) return unhandled_cuda_error;
    const cuda::NamedRange range(runtime, name);
    return call();
  };
}

// The peer to suspect where NCCL does not say which link broke.
int next_rank(const comm::Communicator& peers) {
  return (peers.rank() + 1) % peers.size();
}

// Each rank tells all others over our sockets whether it has connected. NCCL itself would let them
// wait for one that has failed.
class ConnectReports {
 public:
  explicit ConnectReports(comm::Communicator& peers)
      : peers_(peers), connected_(static_cast<std::size_t>(peers.size())) {
    for (int peer = 0; peer < peers.size(); ++peer) {
      if (peer != peers.rank()) works_.emplace(peer, peers.recv(report_of(peer), peer, tag));
    }
  }

  /// The lowest peer that is known to have failed or died.
  std::optional<int> failed_peer() {
    for (const auto& [peer, work] : works_) {
      if (work.done() && report_of(peer).front() == std::byte{0}) return peer;
    }
    return std::nullopt;
  }

  /// Must be called. Fails if a peer is dead or the epoch has ended.
  Result<void> exchange(bool connected) {
    const std::span<std::byte> own = report_of(peers_.rank());
    // Giving up after a peer's failure is no failure of this rank.
    own.front() = static_cast<std::byte>(connected || failed_peer());
    std::vector<comm::Work> all;
    for (const auto& [peer, work] : works_)
      all.insert(all.end(), {work, peers_.send(own, peer, tag)});
    return wait_all(all);
  }

 private:
  static constexpr std::uint32_t tag = 17;
  std::span<std::byte> report_of(int rank) { return {connected_.data() + rank, 1}; }

  comm::Communicator& peers_;
  std::vector<std::byte> connected_;
  std::map<int, comm::Work> works_;
};

struct RankPlace {
  std::uint64_t host = 0;
  std::int64_t rail = 0;
};

// One of a rank's two communicators. It stays closed if it would carry nothing.
struct NcclLink {
  std::vector<int> members;  // ranks of the transport, ascending
  void* comm = nullptr;
  CallThread thread;
  // While the thread is in a call, the communicator is here, and no other thread may touch it.
  std::shared_ptr<void*> lent;

  int rank_of(int member) const {
    return static_cast<int>(std::ranges::lower_bound(members, member) - members.begin());
  }
};
using NcclLinks = std::array<NcclLink, 2>;  // the host's, and the rail's

NcclLinks links_of(const std::vector<RankPlace>& places, const RankPlace& own) {
  NcclLinks links;
  bool leaves_host = false;
  for (int rank = 0; const RankPlace& place : places) {
    if (place.host == own.host) links[0].members.push_back(rank);
    if (place.rail == own.rail) links[1].members.push_back(rank);
    leaves_host |= place.rail == own.rail && place.host != own.host;
    ++rank;
  }
  if (links[0].members.size() == 1) links[0].members.clear();
  if (!leaves_host) links[1].members.clear();
  return links;
}

// The size of every rank's first open link, if all of these are equal runs of neighbours; else 0.
std::size_t gathering_ranks(const std::vector<RankPlace>& places) {
  std::set<std::uint64_t> hosts;
  std::set<std::int64_t> rails;
  for (const RankPlace& place : places) {
    hosts.insert(place.host);
    rails.insert(place.rail);
  }
  if (hosts.size() == places.size()) return rails.size() == 1 ? places.size() : 0;
  const std::size_t each = places.size() / hosts.size();
  for (std::size_t rank = 0; rank < places.size(); ++rank)
    if (places[rank].host != places[rank - rank % each].host) return 0;
  return each * hosts.size() == places.size() ? each : 0;
}

// What the first member of each link tells the others.
struct NcclRoots {
  std::array<NcclApi::Id, 2> ids;
  int result = NcclApi::success;
};

class NcclTransport final : public Transport {
 public:
  NcclTransport(const NcclApi& api, const cuda::Gpu& gpu, comm::Communicator& peers,
                const std::vector<RankPlace>& places, TransportOptions options)
      : api_(api),
        gpu_(gpu),
        peers_(peers),
        control_(peers.control().lock()),
        options_(std::move(options)),
        links_(links_of(places, places[static_cast<std::size_t>(peers.rank())])),
        gathering_ranks_(gathering_ranks(places)) {
    for (const RankPlace& place : places)
      hosts_.push_back(place.host);
    // RCCL needs more channels than this to fill its links.
    if (!gpu.runtime.is_hip) config_.max_ctas = plan::nccl_channels_max;
  }
  ~NcclTransport() override { abort(); }

  // A process's first call loads the library's kernels and plugins, which can take seconds.
  Result<NcclRoots> make_roots() {
    const auto own = std::make_shared<NcclRoots>();
    for (std::size_t i = 0; i < links_.size() && own->result == NcclApi::success; ++i) {
      if (links_[i].members.empty() || links_[i].members.front() != peers_.rank()) continue;
      TESON_TRY_VOID(call_aside(links_[i], [api = api_, own, i](void*) {
        own->result = api.get_unique_id(&own->ids[i]);
        return NcclApi::success;  // All ranks fail together, once they have the result.
      }));
    }
    return *own;
  }

  Result<void> connect(const std::vector<NcclRoots>& roots, ConnectReports& reports) {
    const cuda::NamedRange range(gpu_.runtime, doing_);
    reports_ = &reports;
    for (std::size_t i = 0; i < links_.size(); ++i) {
      NcclLink& link = links_[i];
      if (link.members.empty()) continue;
      const NcclRoots& root = roots[static_cast<std::size_t>(link.members.front())];
      if (root.result != NcclApi::success) return settle(root.result);
      TESON_TRY_VOID(initialize(link, root.ids[i]));
    }
    const auto floats = 2 * static_cast<std::size_t>(peers_.size());
    greetings_ = gpu_.allocate<float>(floats);
    gpu_.clear(greetings_.get(), floats * sizeof(float));
    for (NcclLink& link : links_)
      TESON_TRY_VOID(greet(link));
    TESON_TRY_VOID(wait());
    greetings_.reset();
    reports_ = nullptr;
    is_connecting_ = false;
    return {};
  }

  std::string name() const override { return api_.name(); }
  bool is_asynchronous() const override { return true; }

  // All ranks use their links in the same order, so none waits for a peer that is on the other.
  Result<void> run(const Exchange& exchange) override {
    if (ended_) return fail(*ended_);
    for (const NcclLink& link : links_) {
      const auto is_on_link = [&](const auto& transfer) {
        return &link_to(transfer.peer) == &link;
      };
      if (std::ranges::none_of(exchange.sends, is_on_link) &&
          std::ranges::none_of(exchange.receives, is_on_link))
        continue;
      TESON_TRY_VOID(run_group(exchange.name, [&](void* stream, const auto& note) {
        const auto post = [&](auto call, const Exchange::Transfer& transfer) {
          if (!is_on_link(transfer)) return;
          TESON_CHECK(std::ranges::binary_search(link.members, transfer.peer), transfer.peer);
          note(call(transfer.data.data(), transfer.data.size_bytes(), NcclApi::uint8,
                    link.rank_of(transfer.peer), link.comm, stream));
        };
        for (const auto& send : exchange.sends)
          post(api_.send, send);
        for (const auto& receive : exchange.receives)
          post(api_.recv, receive);
      }));
    }
    return {};
  }

  std::vector<std::uint64_t> hosts() const override { return hosts_; }
  bool has_all_gather(int ranks) const override { return std::cmp_equal(ranks, gathering_ranks_); }

  Result<void> all_gather(std::span<const std::span<float>> arrays) override {
    const NcclLink& link = links_[links_[0].members.empty() ? 1 : 0];
    const auto own = static_cast<std::size_t>(link.rank_of(peers_.rank()));
    return run_group("teson::all_gather", [&](void* stream, const auto& note) {
      for (const std::span<float> all : arrays) {
        const std::size_t each = all.size() / link.members.size();
        if (each == 0) continue;
        note(api_.all_gather(all.data() + own * each, all.data(), each * sizeof(float),
                             NcclApi::uint8, link.comm, stream));
      }
    });
  }

  Result<void> wait() override {
    if (ended_) return fail(*ended_);
    const cuda::Event idle(gpu_.runtime, gpu_.stream());
    return poll([&] { return idle.has_passed(); });
  }

  Result<void> check() override { return ended_ ? fail(*ended_) : settle(NcclApi::success); }

 private:
  // RCCL 2.27 ignores `blocking = 0`, and waits without limit for a rank that has died. So a call
  // that connects is made on the link's thread, while this one polls.
  Result<void> call_aside(NcclLink& link, std::function<int(void*& comm)> call) {
    link.lent = std::make_shared<void*>(std::exchange(link.comm, nullptr));
    link.thread.start(on_gpu(gpu_.runtime, doing_,
                             [call = std::move(call), comm = link.lent] { return call(*comm); }));
    std::optional<int> result;
    TESON_TRY_VOID(poll([&] {
      result = link.thread.wait_for(Duration());
      return result.has_value();
    }));
    link.comm = *std::exchange(link.lent, nullptr);
    return settle(*result);
  }

  Result<void> initialize(NcclLink& link, const NcclApi::Id& id) {
    const auto ranks = static_cast<int>(link.members.size());
    const int rank = link.rank_of(peers_.rank());
    return call_aside(link, [api = api_, config = config_, id, ranks, rank](void*& comm) mutable {
      return api.comm_init_rank_config(&comm, ranks, id, rank, &config);
    });
  }

  // NCCL connects two ranks only at their first transfer.
  Result<void> greet(NcclLink& link) {
    std::map<int, float*> places;  // two floats for each rank of the link
    for (const int peer : link.members) {
      if (peer != peers_.rank() && options_.talks_to(peer) && &link_to(peer) == &link)
        places[link.rank_of(peer)] = greetings_.get() + 2 * peer;
    }
    if (places.empty()) return {};
    return call_aside(link, [api = api_, places, stream = gpu_.stream()](void* comm) {
      return in_group(api, [&](const auto& note) {
        for (const auto& [rank, place] : places) {
          note(api.send(place, sizeof(float), NcclApi::uint8, rank, comm, stream));
          note(api.recv(place + 1, sizeof(float), NcclApi::uint8, rank, comm, stream));
        }
      });
    });
  }

  const NcclLink& link_to(int peer) const {
    return links_[std::ranges::binary_search(links_[0].members, peer) ? 0 : 1];
  }

  template <typename Calls>
  Result<void> run_group(const char* name, const Calls& calls) {
    if (ended_) return fail(*ended_);
    doing_ = name;
    const cuda::NamedRange range(gpu_.runtime, doing_);
    void* const stream = gpu_.stream();
    return settle(in_group(api_, [&](const auto& note) { calls(stream, note); }));
  }

  // An error of any link, or else whether one is in progress.
  int state() const {
    int found = NcclApi::success;
    for (const NcclLink& link : links_) {
      if (link.comm == nullptr) continue;
      int own = NcclApi::success;
      if (const int result = api_.comm_get_async_error(link.comm, &own); is_error(result))
        return result;
      if (is_error(own)) return own;
      if (own != NcclApi::success) found = own;
    }
    return found;
  }

  // While a call is in progress its kernel may not be queued yet, so nothing may follow it.
  Result<void> settle(int result) {
    if (is_error(result)) return broken(api_.get_error_string(result));
    return poll([] { return true; });
  }

  template <typename Condition>
  Result<void> poll(const Condition& is_done) {
    const Instant began = now();
    while (true) {
      if (control_->interrupted())
        return end({ErrorKind::aborted, fmt::format("{} was aborted", doing_)});
      // A kernel that fails ends too, so errors are read after the condition.
      const bool done = is_done();
      const int result = state();
      if (is_error(result)) return broken(api_.get_error_string(result));
      if (done && result == NcclApi::success) return {};
      if (is_connecting_) {
        if (const auto peer = reports_ != nullptr ? reports_->failed_peer() : std::nullopt)
          return broken(fmt::format("rank {} has failed", *peer));
        if (now() - began > connect_max)
          return broken(fmt::format("no connection after {} s", connect_max.count()));
        if (now() - began > connect_usual && !std::exchange(has_warned_, true))
          log_warning("nccl", "still connecting; check NCCL_SOCKET_IFNAME, or set NCCL_DEBUG=INFO");
        options_.on_progress();
        sleep_for(connect_poll_interval);
      } else if (now() - began < poll_interval) {
        std::this_thread::yield();
      } else {
        sleep_for(poll_interval);
      }
    }
  }

  // The report comes first, since the abort may never return.
  Failure broken(std::string_view cause) {
    const Error error{ErrorKind::disconnected, fmt::format("{} in {}: {}", name(), doing_, cause)};
    log_warning("nccl", "{}", error.message);
    if (reports_ == nullptr) options_.on_broken(error, next_rank(peers_));
    return end(error);
  }

  Failure end(const Error& error) {
    ended_ = error;
    abort();
    return fail(error);
  }

  // Aborting a communicator would free it under a call that is still running.
  void take_back_or_abandon(NcclLink& link) {
    const std::shared_ptr<void*> comm = std::exchange(link.lent, nullptr);
    if (link.thread.wait_for(return_usual)) {
      link.comm = *comm;
      return;
    }
    log_info("nccl", "a call of {} is blocked, and is left to its thread", name());
    link.thread.abandon([api = api_, comm, kept_alive = greetings_] {
      if (*comm != nullptr) (void)api.comm_abort(*comm);
    });
  }

  void abort() {
    std::vector<void*> comms;
    for (NcclLink& link : links_) {
      if (link.lent) take_back_or_abandon(link);
      if (link.comm != nullptr) comms.push_back(std::exchange(link.comm, nullptr));
    }
    if (comms.empty()) return;
    CallThread thread;
    // In a group, the kernels of both are told to end before either is waited for.
    thread.start([&] {
      (void)gpu_.runtime.set_device(gpu_.runtime.device);
      return in_group(api_, [&](const auto& note) {
        for (void* const comm : comms)
          note(api_.comm_abort(comm));
      });
    });
    for (const Instant end = now() + abort_max; now() < end; options_.on_progress())
      if (thread.wait_for(abort_report_interval)) return;
    log_error("nccl", "ncclCommAbort did not return within {} s", abort_max.count());
    exit_at_once(1);
  }

  NcclApi api_;
  cuda::Gpu gpu_;
  comm::Communicator& peers_;
  std::shared_ptr<comm::CommandQueue> control_;
  TransportOptions options_;
  NcclApi::Config config_;
  NcclLinks links_;
  std::vector<std::uint64_t> hosts_;
  std::size_t gathering_ranks_;
  const char* doing_ = "teson::connect";
  bool is_connecting_ = true;
  ConnectReports* reports_ = nullptr;  // set during connect()
  std::shared_ptr<float> greetings_;
  bool has_warned_ = false;
  std::optional<Error> ended_;
};

}  // namespace

Result<std::unique_ptr<Transport>> nccl_transport(const NcclApi& api, const cuda::Gpu& gpu,
                                                  comm::Communicator& peers,
                                                  const TransportOptions& options) {
  gpu.runtime.select();
  TESON_TRY(const auto places, gather_values(peers, RankPlace{hash64(host_name()), options.rail}));
  auto transport = std::make_unique<NcclTransport>(api, gpu, peers, places, options);
  TESON_TRY(const NcclRoots own_roots, transport->make_roots());
  TESON_TRY(const auto roots, gather_values(peers, own_roots));
  ConnectReports reports(peers);
  const Result<void> connected = attempt([&] { return transport->connect(roots, reports); });
  TESON_TRY_VOID(reports.exchange(connected.has_value()));
  const std::optional<int> failed = reports.failed_peer();
  if (connected && !failed) return transport;
  const Error error{ErrorKind::failed,
                    fmt::format("the GPUs cannot connect ({}). NCCL_DEBUG=WARN logs the cause; "
                                "TESON_HOST_STAGING=1 trains without NCCL, more slowly",
                                connected ? fmt::format("NCCL failed at rank {}", *failed)
                                          : connected.error().message)};
  options.on_broken(error, failed.value_or(next_rank(peers)));
  return fail(error);
}

}  // namespace teson::train

#include "teson/engine/device/nccl_transport.h"

#include <chrono>
#include <future>
#include <map>
#include <optional>
#include <thread>
#include <utility>
#include <vector>

#include <ATen/ops/zeros.h>
#include <ATen/record_function.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/Event.h>
#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/log.h"
#include "teson/base/world.h"
#include "teson/comm/command_queue.h"
#include "teson/engine/devices.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/column.h"

namespace teson::engine {
namespace {

using train::connect_max;

constexpr std::chrono::seconds connect_usual{20};
// ncclCommAbort can hang beside another communicator (nccl#1013).
constexpr std::chrono::seconds abort_max{20};
// A wait yields for so long, and then sleeps as long between polls.
constexpr std::chrono::microseconds poll_interval{200};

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
    return train::wait_all(all);
  }

 private:
  static constexpr std::uint32_t tag = 17;
  std::span<std::byte> report_of(int rank) { return {connected_.data() + rank, 1}; }

  comm::Communicator& peers_;
  std::vector<std::byte> connected_;
  std::map<int, comm::Work> works_;
};

class NcclTransport final : public train::Transport {
 public:
  NcclTransport(const NcclApi& api, c10::Device device, comm::Communicator& peers,
                train::TransportOptions options)
      : api_(api),
        device_(device),
        peers_(peers),
        control_(peers.control().lock()),
        options_(std::move(options)) {}
  ~NcclTransport() override { abort(); }

  Result<void> connect(const NcclApi::Id& id, ConnectReports& reports) {
    RECORD_USER_SCOPE(doing_);
    connecting_ = &reports;
    const auto ranks = static_cast<std::size_t>(peers_.size());
    const at::Tensor greetings =
        at::zeros({2 * peers_.size()}, at::device(device_).dtype(at::kFloat));
    TESON_TRY_VOID(
        settle(api_.comm_init_rank_config(&comm_, peers_.size(), id, peers_.rank(), &config_)));
    train::Exchange exchange{.name = doing_};
    for (int peer = 0; peer < peers_.size(); ++peer) {
      if (peer == peers_.rank() || !options_.talks_to(peer)) continue;
      float* const place = greetings.mutable_data_ptr<float>() + peer;
      exchange.send({place, 1}, peer);
      exchange.receive({place + ranks, 1}, peer);
    }
    TESON_TRY_VOID(run(exchange));
    TESON_TRY_VOID(wait());
    connecting_ = nullptr;
    return {};
  }

  std::string name() const override { return api_.name(); }
  bool is_asynchronous() const override { return true; }

  Result<void> run(const train::Exchange& exchange) override {
    if (ended_) return fail(*ended_);
    if (exchange.sends.empty() && exchange.receives.empty()) return {};
    doing_ = exchange.name;
    RECORD_USER_SCOPE(doing_);
    void* const stream = current_stream(device_).native_handle();
    int result = api_.group_start();
    const auto note = [&](int next) { result = is_error(result) ? result : next; };
    for (const auto& [data, peer] : exchange.sends)
      note(api_.send(data.data(), data.size_bytes(), NcclApi::uint8, peer, comm_, stream));
    for (const auto& [data, peer] : exchange.receives)
      note(api_.recv(data.data(), data.size_bytes(), NcclApi::uint8, peer, comm_, stream));
    note(api_.group_end());
    return settle(result);
  }

  Result<void> wait() override {
    if (ended_) return fail(*ended_);
    c10::Event idle(device_.type());
    idle.record(current_stream(device_));
    return poll([&] { return idle.query(); });
  }

  Result<void> check() override { return ended_ ? fail(*ended_) : settle(NcclApi::success); }

 private:
  static bool is_error(int result) {
    return result != NcclApi::success && result != NcclApi::in_progress;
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
      int state = NcclApi::success;
      if (const int result = api_.comm_get_async_error(comm_, &state); is_error(result))
        state = result;
      if (is_error(state)) return broken(api_.get_error_string(state));
      if (done && state == NcclApi::success) return {};
      if (connecting_ != nullptr) {
        if (const auto peer = connecting_->failed_peer())
          return broken(fmt::format("rank {} has failed", *peer));
        if (now() - began > connect_max)
          return broken(fmt::format("no connection after {} s", connect_max.count()));
        if (now() - began > connect_usual && !std::exchange(has_warned_, true))
          log_warning("nccl", "still connecting; check NCCL_SOCKET_IFNAME, or set NCCL_DEBUG=INFO");
        options_.on_progress();
      }
      if (now() - began < poll_interval) {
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
    if (connecting_ == nullptr) options_.on_broken(error, next_rank(peers_));
    return end(error);
  }

  Failure end(const Error& error) {
    ended_ = error;
    abort();
    return fail(error);
  }

  void abort() {
    if (comm_ == nullptr) return;
    std::promise<void> returned;
    const std::jthread watchdog([aborted = returned.get_future()] {
      if (aborted.wait_for(abort_max) == std::future_status::ready) return;
      log_error("nccl", "ncclCommAbort did not return within {} s", abort_max.count());
      exit_at_once(1);
    });
    (void)api_.comm_abort(std::exchange(comm_, nullptr));
    returned.set_value();
  }

  NcclApi api_;
  c10::Device device_;
  comm::Communicator& peers_;
  std::shared_ptr<comm::CommandQueue> control_;
  train::TransportOptions options_;
  NcclApi::Config config_;
  void* comm_ = nullptr;
  const char* doing_ = "teson::connect";
  ConnectReports* connecting_ = nullptr;  // set while connecting
  bool has_warned_ = false;
  std::optional<Error> ended_;
};

}  // namespace

Result<std::unique_ptr<train::Transport>> nccl_transport(const NcclApi& api, c10::Device device,
                                                         comm::Communicator& peers,
                                                         const train::TransportOptions& options) {
  const c10::DeviceGuard guard(device);
  struct {
    NcclApi::Id id;
    int result = NcclApi::success;
  } root;
  if (peers.rank() == 0) root.result = api.get_unique_id(&root.id);
  TESON_TRY_VOID(peers.broadcast(std::as_writable_bytes(std::span(&root, 1)), 0).wait());
  auto transport = std::make_unique<NcclTransport>(api, device, peers, options);
  ConnectReports reports(peers);
  const Result<void> connected = train::attempt([&]() -> Result<void> {
    if (root.result == NcclApi::success) return transport->connect(root.id, reports);
    return fail(ErrorKind::failed, api.get_error_string(root.result));
  });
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

}  // namespace teson::engine

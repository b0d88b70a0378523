#include "teson/quorum/member.h"

#include <algorithm>
#include <limits>
#include <mutex>
#include <utility>

#include <fmt/format.h>

#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/base/world.h"

namespace teson::quorum {
namespace {

/// Until the lighthouse has said which heartbeat it wants.
constexpr Duration heartbeat_first = std::chrono::milliseconds(50);
/// A lighthouse that is silent for so many heartbeats is connected to again.
constexpr int silent_beats_max = 10;
/// Reports of one epoch that are kept.
constexpr std::size_t reports_max = 64;

}  // namespace

MemberClient::MemberClient(net::Loop& loop, MemberOptions options)
    : loop_(loop),
      options_(std::move(options)),
      id_{options_.instance != 0 ? options_.instance : entropy64() | 1, options_.replica,
          options_.shard},
      heard_at_(now()),
      state_(id_, options_.has_state, options_.step, options_.chain),
      incarnation_(options_.incarnation),
      heartbeat_(heartbeat_first),
      uplink_(loop, uplink_options()) {
  if (options_.host.empty()) options_.host = host_name();
  uplink_.start();
  loop_.post([this] { beat(); });
}

MemberClient::~MemberClient() {
  close();
}

UplinkOptions MemberClient::uplink_options() {
  return {.lighthouse = options_.lighthouse,
          .job = options_.job,
          .secret = options_.secret,
          .make_first = [this] { return ToLighthouse(make_hello()); },
          .on_message =
              [this](const FromLighthouse& message) {
                heard_at_ = now();
                handle(message);
              },
          .on_link =
              [this](bool is_up) {
                if (is_up) heard_at_ = now();
              },
          .on_refused = [this](const Error& error) { end(error); }};
}

void MemberClient::close() {
  end({ErrorKind::aborted, "the member was closed"});
  uplink_.close();
  loop_.run([this] { timer_.cancel(); });
}

std::optional<Donors> MemberClient::wait_donors() {
  std::unique_lock lock(mutex_);
  const auto is_over = [this] { return ended_ || !options_.follows || state_.promised() > 0; };
  changed_.wait(lock, [&] { return is_over() || donors_; });
  if (is_over()) return std::nullopt;
  state_.drop_state();
  return donors_;
}

void MemberClient::ask_to_enter() {
  {
    const std::lock_guard lock(mutex_);
    has_asked_to_enter_ = true;
  }
  uplink_.send(Enter{});
}

Result<StartOrder> MemberClient::wait_start(Duration timeout) {
  std::unique_lock lock(mutex_);
  std::optional<StartOrder> order;
  const bool is_there = changed_.wait_for(lock, timeout, [&] {
    if (!ended_) order = state_.take_order();
    return ended_.has_value() || order.has_value();
  });
  if (ended_) return fail(*ended_);
  if (!is_there) {
    return fail(
        ErrorKind::timed_out,
        fmt::format(
            "no epoch has started for replica {} within {:.1f} s: the lighthouse at {} is {}",
            id_.replica, to_seconds(timeout), options_.lighthouse.to_string(),
            connected() ? "connected; members may be missing" : "not reachable"));
  }
  order_epoch_ = order->record.epoch;
  return std::move(*order);
}

bool MemberClient::fenced() const {
  const std::lock_guard lock(mutex_);
  return ended_.has_value() || state_.promised() > order_epoch_;
}

void MemberClient::leave(bool finished, const std::string& why, Duration timeout) {
  {
    const std::lock_guard lock(mutex_);
    if (state_.left()) return;
    state_.leave();
  }
  uplink_.stop_soon();
  if (uplink_.send(Leave{finished, why})) uplink_.wait_down(now() + timeout);
  close();
}

MemberHello MemberClient::make_hello() {
  const std::lock_guard lock(mutex_);
  return {.job = options_.job,
          .id = id_,
          .data_address = options_.data_address,
          .host = options_.host,
          .pid = own_pid(),
          .plan_hash = options_.plan_hash,
          .lanes_total = options_.lanes_total,
          .mode = options_.mode,
          .has_state = state_.has_state(),
          .step = state_.step(),
          .chain = state_.chain(),
          .incarnation = incarnation_,
          .active = state_.active(),
          .promised = state_.promised(),
          .work_ns = options_.work.count(),
          .follows = options_.follows && !has_asked_to_enter_ && state_.promised() == 0};
}

void MemberClient::handle(const FromLighthouse& message) {
  if (const auto* welcome = std::get_if<Welcome>(&message)) handle(*welcome);
  if (const auto* refused = std::get_if<Refused>(&message)) handle(*refused);
  if (const auto* fence = std::get_if<Fence>(&message)) handle(*fence);
  if (const auto* start = std::get_if<Start>(&message)) handle(*start);
  if (const auto* donors = std::get_if<Donors>(&message)) handle(*donors);
}

void MemberClient::handle(const Donors& donors) {
  {
    const std::lock_guard lock(mutex_);
    donors_ = donors;
  }
  changed_.notify_all();
}

void MemberClient::handle(const Welcome& welcome) {
  if (welcome.heartbeat_ns > 0) heartbeat_ = Duration(welcome.heartbeat_ns);
  // A lighthouse that restarted has not heard of this.
  std::vector<ToLighthouse> again;
  {
    const std::lock_guard lock(mutex_);
    if (reports_epoch_ == state_.active()) again = reports_;
    if (has_asked_to_enter_) again.emplace_back(Enter{});
  }
  for (const ToLighthouse& report : again)
    uplink_.send(report);
}

void MemberClient::handle(const Refused& refused) {
  std::string text = refused.message;
  if (!refused.expected.empty() || refused.field != "expelled") {
    text = fmt::format("the lighthouse refused this process: {}: expected {}, found {}: {}",
                       refused.field, refused.expected, refused.found, refused.message);
  }
  // An expelled process can be replaced. Its report may overtake the lighthouse's, so the report
  // itself must not look hopeless to the controller.
  end({refused.field == "expelled" ? ErrorKind::failed : ErrorKind::invalid, std::move(text)});
  uplink_.stop_soon();
  uplink_.renew();
}

void MemberClient::handle(const Fence& fence) {
  const auto status = with_state([&](MemberState& state) { return state.on_fence(fence); });
  if (!status) return end(status.error());
  if (!*status) return;
  if (options_.on_fence) options_.on_fence(fence.epoch);
  // Whoever waited for peers waits no longer: a step loop that stays where it is now hangs.
  // A script hears of the epoch only in its next call.
  if (Phase phase = phase_; !is_in_script(phase))
    phase_.compare_exchange_strong(phase, Phase::compute);
  uplink_.send(**status);
  changed_.notify_all();
}

void MemberClient::handle(const Start& start) {
  const auto applied = with_state([&](MemberState& state) {
    incarnation_ = std::max(incarnation_, start.record.incarnation);
    return state.on_start(start.record);
  });
  if (!applied) return end(applied.error());
  changed_.notify_all();
}

/// Every wait ends with `error`, and so does the work with peers.
void MemberClient::end(const Error& error) {
  {
    const std::lock_guard lock(mutex_);
    if (ended_) return;
    ended_ = error;
    state_.leave();
  }
  changed_.notify_all();
  if (error.kind != ErrorKind::aborted) {
    log_error("quorum", "{}", error.message);
    if (options_.on_fence) options_.on_fence(std::numeric_limits<std::int64_t>::max());
  }
}

void MemberClient::beat() {
  if (connected()) {
    if (now() - heard_at_.load() > silent_beats_max * heartbeat_) {
      log_warning("quorum", "the lighthouse is silent: connecting again");
      heard_at_ = now();
      uplink_.renew();
    } else {
      send_beat();
    }
  }
  timer_ = loop_.after(heartbeat_, [this] { beat(); });
}

void MemberClient::send_beat() {
  Beat beat = with_state([](const MemberState& state) {
    return Beat{.active = state.active(), .has_state = state.has_state(), .step = state.step()};
  });
  beat.phase = phase_.load(std::memory_order_relaxed);
  beat.progress = progress_.load(std::memory_order_relaxed);
  uplink_.send(beat);
}

Result<void> MemberClient::set_level(std::int64_t epoch, std::int64_t step, std::uint64_t chain) {
  TESON_TRY_VOID(
      with_state([&](MemberState& state) { return state.set_level(epoch, step, chain); }));
  send_beat();
  return {};
}

Result<void> MemberClient::begin_step(std::int64_t epoch, std::int64_t step) {
  return with_state([&](MemberState& state) { return state.begin_step(epoch, step); });
}

Result<void> MemberClient::hold_lane(std::int64_t epoch, std::int32_t lane) {
  return with_state([&](MemberState& state) { return state.hold_lane(epoch, lane); });
}

Result<void> MemberClient::hold_final(std::int64_t epoch, std::size_t tile) {
  return with_state([&](MemberState& state) { return state.hold_final(epoch, tile); });
}

Result<void> MemberClient::prepare(const Vote& vote) {
  return with_state([&](MemberState& state) { return state.prepare(vote); });
}

Result<void> MemberClient::commit(std::int64_t epoch, const Outcome& outcome) {
  return with_state([&](MemberState& state) { return state.commit(epoch, outcome); });
}

/// Trouble in `epoch`, told now and once more after each reconnect for as long as the epoch lasts.
void MemberClient::report(std::int64_t epoch, const ToLighthouse& message) {
  {
    const std::lock_guard lock(mutex_);
    if (reports_epoch_ != epoch) reports_.clear();
    reports_epoch_ = epoch;
    if (reports_.size() < reports_max) reports_.push_back(message);
  }
  uplink_.send(message);
}

void MemberClient::report_peer_lost(std::int64_t epoch, std::uint64_t peer,
                                    const std::string& what) {
  if (peer != 0) report(epoch, PeerLost{epoch, peer, what});
}

void MemberClient::report_mismatch(std::int64_t epoch, std::int64_t step,
                                   const std::vector<std::uint64_t>& instances) {
  report(epoch, Mismatch{epoch, step, instances});
}

Status MemberClient::status() const {
  const std::lock_guard lock(mutex_);
  return state_.status();
}

}  // namespace teson::quorum

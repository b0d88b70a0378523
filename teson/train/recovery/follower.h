#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/channel.h"
#include "teson/train/recovery/catch_up_protocol.h"
#include "teson/train/recovery/catch_up_schedule.h"
#include "teson/train/replica.h"

namespace teson::train {

/// Copies one shard's state from Donors that keep training. It fetches slice after slice, and runs
/// the optimizer on those that it has with each committed gradient, which gives the donors' bits.
/// One thread; answers are received in the background.
class Follower {
 public:
  /// The replica outlives this, and its state is undefined until `take_counters` succeeds.
  Follower(Replica& replica, net::ChannelOptions options);
  ~Follower();

  /// Addresses by instance. Other donors are disconnected.
  void set_donors(const std::map<std::uint64_t, std::string>& addresses);
  /// Tries one of the donors that are not connected, for at most a second.
  void connect();
  bool has_donors() const;

  /// Applies answers and sends requests, for a few milliseconds. Returns whether any answer came.
  /// A donor that fails or is silent is dropped, so errors are this rank's own.
  Result<bool> advance();
  /// Requests all gradients that are due, so that they arrive while the caller does other things.
  void request_gradients() { request(/*is_urgent=*/true); }

  /// Sends a message without a payload to all donors.
  void tell_donors(CatchUpMessage kind);

  const CatchUpSchedule& schedule() const { return schedule_; }
  /// If all slices are those after `step` of this history, completes the replica's state.
  bool take_counters(std::int64_t step, std::uint64_t chain);

 private:
  struct Connection {
    std::string address;
    std::unique_ptr<net::Channel> channel;  ///< null: not connected
    std::uint64_t number = 0;               ///< of the channel
    std::optional<StepNote> note;
    std::uint64_t received_bytes = 0;
    Instant heard_at{};
    Instant retry_at{};
  };
  struct Arrival {
    std::uint64_t donor = 0;
    std::uint64_t number = 0;
    Instant at{};
    std::optional<net::Message> message;  ///< none: the channel has closed
  };

  void enqueue(Arrival arrival);
  std::optional<Arrival> dequeue(Instant deadline);
  /// False: the donor has broken the protocol.
  Result<bool> handle(const Arrival& arrival, Connection& connection);
  Result<bool> apply(const Arrival& arrival, const StepNote& note);
  void set_counters(const StepNote& note);
  void request(bool is_urgent);
  void drop(std::uint64_t donor, Connection& connection);
  void drop_silent();

  Replica& replica_;
  const net::ChannelOptions options_;
  const std::vector<Slice> slices_;
  CatchUpSchedule schedule_;
  std::optional<StepNote> newest_;
  std::vector<float> values_;  ///< of an answer, aligned
  Array gradient_;             ///< of one slice, in the memory of Arrays

  Mutex mutex_;
  Condition arrived_;
  std::deque<Arrival> arrivals_;  ///< under the mutex

  net::Loop loop_{"teson-follower"};
  std::map<std::uint64_t, Connection> connections_;  ///< by instance
  std::uint64_t channels_opened_ = 0;
};

}  // namespace teson::train

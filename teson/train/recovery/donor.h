#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/channel.h"
#include "teson/train/recovery/catch_up_protocol.h"
#include "teson/train/replica.h"

namespace teson::train {

/// Serves a rank's state to Followers while it trains. The state changes only in the optimizer
/// step, so a thread of the donor's reads it at all other times, without a snapshot. The only
/// memory that a follower costs is the newest gradient of the slices that it got here, until it has
/// fetched that.
///
/// The step loop makes all calls, and waits for that thread at most one slice long.
class Donor {
 public:
  /// The replica outlives this. Nothing is served before `offer`.
  static Result<std::unique_ptr<Donor>> listen(const net::Address& address,
                                               net::ChannelOptions options, const Replica& replica);
  ~Donor();

  std::string address() const { return listener_->address().to_string(); }

  /// The replica has the job's state.
  void offer();
  /// It is about to be overwritten. Followers are disconnected.
  void withdraw();

  /// While this lives the donor, which may be null, leaves the link to the all-reduce.
  class Hold {
   public:
    explicit Hold(Donor* donor);
    ~Hold();
    Hold(const Hold&) = delete;
    Hold& operator=(const Hold&) = delete;

   private:
    Donor* donor_;
  };
  /// Surround an optimizer step with the gradient `sum`.
  void before_update();
  /// Copies the gradient of the slices that followers have, and calls `on_progress` for each.
  void after_update(const float* sum, const std::optional<UpdateScalars>& update, bool is_last,
                    const std::function<void()>& on_progress);

  /// At a step boundary: gives a level follower a moment to end the epoch. A wave that had begun
  /// would keep it waiting to connect.
  void wait_for_entry();

 private:
  struct Session {
    std::unique_ptr<net::Channel> channel;
    std::deque<std::size_t> requests;
    bool is_level = false;
    bool enters_now = false;                        ///< it was level before the newest step
    std::vector<std::size_t> current;               ///< slices that were sent at this step
    std::map<std::size_t, net::Payload> gradients;  ///< of those that were sent a step earlier
  };

  explicit Donor(const Replica& replica);
  void publish(const std::optional<UpdateScalars>& update, bool is_last);
  void send_note(Session& session) const;
  void serve_soon();

  // On the loop's thread.
  void accept(std::unique_ptr<net::Channel> channel);
  void on_request(Session& session, const net::Message& message);
  void on_closed(const Session* session);
  void serve();
  bool answer_one(Session& session);
  net::Buffer read_state(const Slice& slice) const;
  void beat();

  const Replica& replica_;
  const std::vector<Slice> slices_;
  std::atomic<bool> is_held_ = false;

  Mutex mutex_;
  Condition entered_;
  std::optional<StepNote> note_;  ///< none: there is no state to serve
  bool is_updating_ = false;
  Arrays::Reader read_;
  std::list<Session> sessions_;  ///< only the loop's thread adds and removes

  net::Loop loop_{"teson-donor"};
  net::Timer heartbeat_;
  std::unique_ptr<net::AuthenticatedListener> listener_;
};

}  // namespace teson::train

#include "teson/train/recovery/donor.h"

#include <algorithm>
#include <chrono>
#include <mutex>
#include <span>
#include <utility>

#include <malloc.h>

#include "teson/base/log.h"
#include "teson/net/codec.h"

namespace teson::train {
namespace {

/// A fence takes a millisecond, or a default heartbeat if the lighthouse expects more joiners.
constexpr Duration entry_wait_max = std::chrono::milliseconds(150);

std::span<float> floats_in(net::Buffer& buffer) {
  return {reinterpret_cast<float*>(buffer.room().data()), buffer.size() / sizeof(float)};
}

void send_to_follower(net::Channel& channel, CatchUpMessage kind, net::Payload payload,
                      std::size_t slice = 0) {
  if (!channel.send(static_cast<std::uint16_t>(kind), std::move(payload), slice)) channel.close();
}

}  // namespace

Donor::Donor(const Replica& replica)
    : replica_(replica), slices_(slices_of(replica.shard(), replica.optimizer().rules())) {}

Result<std::unique_ptr<Donor>> Donor::listen(const net::Address& address,
                                             net::ChannelOptions options, const Replica& replica) {
  std::unique_ptr<Donor> donor(new Donor(replica));
  TESON_TRY(donor->listener_,
            net::listen_for_channels(donor->loop_, address, std::move(options),
                                     [self = donor.get()](std::unique_ptr<net::Channel> channel) {
                                       self->accept(std::move(channel));
                                     }));
  return donor;
}

Donor::~Donor() {
  listener_.reset();
  loop_.run([this] {
    heartbeat_.cancel();
    sessions_.clear();
  });
  loop_.stop();
}

void Donor::offer() {
  listener_->renew();
  const std::lock_guard lock(mutex_);
  if (!note_) publish(std::nullopt, false);
}

void Donor::withdraw() {
  const std::lock_guard lock(mutex_);
  note_.reset();
  for (Session& session : sessions_)
    session.channel->close();
}

Donor::Hold::Hold(Donor* donor) : donor_(donor) {
  if (donor_ != nullptr) donor_->is_held_ = true;
}

Donor::Hold::~Hold() {
  if (donor_ == nullptr) return;
  donor_->is_held_ = false;
  const std::lock_guard lock(donor_->mutex_);
  donor_->serve_soon();
}

void Donor::before_update() {
  const std::lock_guard lock(mutex_);
  is_updating_ = true;
}

void Donor::after_update(const float* sum, const std::optional<UpdateScalars>& update, bool is_last,
                         const std::function<void()>& on_progress) {
  const std::lock_guard lock(mutex_);
  std::map<std::size_t, net::Payload> copies;  // shared by all followers
  for (Session& session : sessions_) {
    session.enters_now = std::exchange(session.is_level, false) && !is_last;
    session.gradients.clear();
    for (const std::size_t index : std::exchange(session.current, {})) {
      const auto [copy, is_new] = copies.try_emplace(index);
      if (is_new && update) {
        net::Buffer gradient(slices_[index].gradient_bytes());
        replica_.arrays().read(sum + slices_[index].piece.place, floats_in(gradient));
        copy->second = net::Payload(std::move(gradient));
        on_progress();
      }
      session.gradients.insert(*copy);
    }
  }
  is_updating_ = false;
  publish(update, is_last);
}

void Donor::wait_for_entry() {
  std::unique_lock lock(mutex_);
  entered_.wait_for(lock, entry_wait_max,
                    [this] { return std::ranges::none_of(sessions_, &Session::enters_now); });
}

void Donor::publish(const std::optional<UpdateScalars>& update, bool is_last) {
  const TrainingState& state = replica_.state();
  note_ = StepNote{.counters = static_cast<const StateCounters&>(state),
                   .missed_updates = state.missed_updates,
                   .update = update,
                   .is_last = is_last};
  read_ = replica_.arrays().concurrent_reader();
  for (Session& session : sessions_)
    send_note(session);
  serve_soon();
}

void Donor::send_note(Session& session) const {
  send_to_follower(*session.channel, CatchUpMessage::step, net::Payload(net::encode(*note_)));
}

void Donor::serve_soon() {
  if (!sessions_.empty()) loop_.post([this] { serve(); });
}

void Donor::accept(std::unique_ptr<net::Channel> channel) {
  Session* session = nullptr;
  {
    const std::lock_guard lock(mutex_);
    session = &sessions_.emplace_back();
    session->channel = std::move(channel);
    if (note_) send_note(*session);
  }
  if (sessions_.size() == 1) heartbeat_ = loop_.after(donor_heartbeat, [this] { beat(); });
  net::ChannelCallbacks callbacks;
  callbacks.on_message = [this, session](const net::Message& got) { on_request(*session, got); };
  callbacks.on_closed = [this, session](const Error&) {
    loop_.post([this, session] { on_closed(session); });
  };
  session->channel->start(std::move(callbacks));
}

void Donor::on_request(Session& session, const net::Message& message) {
  const bool is_level = message.kind == static_cast<std::uint16_t>(CatchUpMessage::level);
  if (is_level || message.kind == static_cast<std::uint16_t>(CatchUpMessage::entering)) {
    const std::lock_guard lock(mutex_);
    session.is_level = is_level;
    session.enters_now = false;
    return entered_.notify_all();
  }
  const bool is_fetch = message.kind == static_cast<std::uint16_t>(CatchUpMessage::fetch);
  if (!is_fetch || message.epoch >= slices_.size() || session.requests.size() >= slices_.size())
    return session.channel->close();
  session.requests.push_back(message.epoch);
  serve();
}

void Donor::on_closed(const Session* session) {
  std::list<Session> ended;
  {
    const std::lock_guard lock(mutex_);
    const auto found = std::ranges::find_if(
        sessions_, [session](const Session& each) { return &each == session; });
    if (found != sessions_.end()) ended.splice(ended.end(), sessions_, found);
  }
  entered_.notify_all();
  ended.clear();
  ::malloc_trim(0);
}

void Donor::serve() {
  for (Session& session : sessions_) {
    while (!session.requests.empty() && !is_held_ && answer_one(session))
      session.requests.pop_front();
  }
}

bool Donor::answer_one(Session& session) {
  const std::lock_guard lock(mutex_);
  if (!note_ || is_updating_) return false;
  const std::size_t index = session.requests.front();
  session.current.push_back(index);
  if (auto gradient = session.gradients.extract(index)) {
    send_to_follower(*session.channel, CatchUpMessage::gradient, std::move(gradient.mapped()),
                     index);
    return true;
  }
  auto state = attempt([&]() -> Result<net::Buffer> { return read_state(slices_[index]); });
  if (!state) {
    log_warning("donor", "cannot read the state for a new replica: {}", state.error().message);
    session.channel->close();
    return false;
  }
  send_to_follower(*session.channel, CatchUpMessage::state, net::Payload(std::move(*state)), index);
  return true;
}

net::Buffer Donor::read_state(const Slice& slice) const {
  net::Buffer state(state_arrays * slice.gradient_bytes());
  const auto places = replica_.shard().places_of(slice.piece);
  for (std::size_t i = 0; i < state_arrays; ++i)
    read_(places[i], floats_in(state).subspan(i * slice.piece.elements, slice.piece.elements));
  return state;
}

void Donor::beat() {
  if (sessions_.empty()) return;
  for (Session& session : sessions_)
    send_to_follower(*session.channel, CatchUpMessage::heartbeat, {});
  heartbeat_ = loop_.after(donor_heartbeat, [this] { beat(); });
}

}  // namespace teson::train

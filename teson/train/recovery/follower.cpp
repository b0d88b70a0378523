#include "teson/train/recovery/follower.h"

#include <algorithm>
#include <chrono>
#include <cstring>
#include <mutex>
#include <span>
#include <utility>

#include <malloc.h>

#include "teson/base/log.h"
#include "teson/net/codec.h"

namespace teson::train {
namespace {

constexpr Duration advance_max = std::chrono::milliseconds(5);
constexpr Duration donor_connect_max = std::chrono::seconds(1);
constexpr Duration donor_silence_max = 10 * donor_heartbeat;

std::vector<std::size_t> gradient_bytes_of(const std::vector<Slice>& slices) {
  std::vector<std::size_t> bytes(slices.size());
  std::ranges::transform(slices, bytes.begin(), &Slice::gradient_bytes);
  return bytes;
}

}  // namespace

Follower::Follower(Replica& replica, net::ChannelOptions options)
    : replica_(replica),
      options_(std::move(options)),
      slices_(slices_of(replica.shard(), replica.optimizer().rules())),
      schedule_(gradient_bytes_of(slices_)) {
  std::size_t elements = 1;
  for (const Slice& slice : slices_)
    elements = std::max(elements, slice.piece.elements);
  gradient_ = replica.arrays().allocate(elements);
}

Follower::~Follower() {
  connections_.clear();
  arrivals_.clear();
  ::malloc_trim(0);
}

void Follower::set_donors(const std::map<std::uint64_t, std::string>& addresses) {
  for (auto& [donor, connection] : connections_) {
    if (!addresses.contains(donor)) drop(donor, connection);
  }
  std::erase_if(connections_, [&](const auto& entry) { return !addresses.contains(entry.first); });
  for (const auto& [donor, address] : addresses)
    connections_[donor].address = address;
}

void Follower::connect() {
  const auto due = std::ranges::min_element(connections_, {}, [](const auto& entry) {
    return entry.second.channel ? Instant::max() : entry.second.retry_at;
  });
  if (due == connections_.end() || due->second.channel || now() < due->second.retry_at) return;
  const std::uint64_t donor = due->first;
  Connection& connection = due->second;
  auto channel = net::Address::parse(connection.address).and_then([&](const net::Address& address) {
    return net::Channel::connect(loop_, address, options_, now() + donor_connect_max);
  });
  // Waiting for donors that do not answer must leave time for those that do.
  connection.retry_at = now() + (has_donors() ? donor_silence_max : donor_connect_max);
  if (!channel) {
    log_info("follower", "no donor at {}: {}", connection.address, channel.error().message);
    return;
  }
  connection.channel = std::move(*channel);
  connection.heard_at = now();
  const std::uint64_t number = connection.number = ++channels_opened_;
  net::ChannelCallbacks callbacks;
  callbacks.on_message = [this, donor, number](net::Message message) {
    enqueue({donor, number, now(), std::move(message)});
  };
  callbacks.on_closed = [this, donor, number](const Error&) {
    enqueue({donor, number, now(), std::nullopt});
  };
  connection.channel->start(std::move(callbacks));
}

bool Follower::has_donors() const {
  return std::ranges::any_of(connections_,
                             [](const auto& entry) { return entry.second.channel != nullptr; });
}

void Follower::enqueue(Arrival arrival) {
  {
    const std::lock_guard lock(mutex_);
    arrivals_.push_back(std::move(arrival));
  }
  arrived_.notify_all();
}

std::optional<Follower::Arrival> Follower::dequeue(Instant deadline) {
  std::unique_lock lock(mutex_);
  std::optional<Arrival> arrival;
  if (!arrived_.wait_until(lock, deadline, [this] { return !arrivals_.empty(); })) return arrival;
  arrival.emplace(std::move(arrivals_.front()));
  arrivals_.pop_front();
  return arrival;
}

Result<bool> Follower::advance() {
  drop_silent();
  request(/*is_urgent=*/false);
  const Instant deadline = now() + advance_max;
  bool has_answers = false;
  // Once something has come, the caller hears of it without delay.
  for (Instant wait = deadline; now() < deadline; wait = now()) {
    const std::optional<Arrival> arrival = dequeue(wait);
    if (!arrival) break;
    const auto found = connections_.find(arrival->donor);
    if (found == connections_.end() || found->second.number != arrival->number) continue;
    const auto kind = arrival->message ? arrival->message->kind : 0;
    if (kind == static_cast<std::uint16_t>(CatchUpMessage::heartbeat)) continue;
    TESON_TRY(const bool is_good, handle(*arrival, found->second));
    if (!is_good) drop(found->first, found->second);
    has_answers |= is_good;
    request(/*is_urgent=*/false);
  }
  return has_answers;
}

Result<bool> Follower::handle(const Arrival& arrival, Connection& connection) {
  if (!arrival.message) return false;
  if (arrival.message->kind != static_cast<std::uint16_t>(CatchUpMessage::step))
    return connection.note ? apply(arrival, *connection.note) : false;
  auto note = net::decode<StepNote>(arrival.message->payload.bytes());
  const std::size_t counted = replica_.state().missed_updates.size();
  if (!note || note->missed_updates.size() != counted ||
      (note->update && note->update->uses.size() != counted))
    return false;
  schedule_.on_step(arrival.donor, note->counters.step, note->is_last, arrival.at);
  if (!newest_ || note->counters.step > newest_->counters.step) newest_ = *note;
  connection.note = std::move(*note);
  return true;
}

Result<bool> Follower::apply(const Arrival& arrival, const StepNote& note) {
  const net::Message& answer = *arrival.message;
  const bool is_gradient = answer.kind == static_cast<std::uint16_t>(CatchUpMessage::gradient);
  const bool is_state = answer.kind == static_cast<std::uint16_t>(CatchUpMessage::state);
  if ((!is_gradient && !is_state) || answer.epoch >= slices_.size()) return false;
  const Slice& slice = slices_[answer.epoch];
  const std::size_t arrays = is_state ? state_arrays : note.update ? 1 : 0;
  if (answer.payload.size() != arrays * slice.gradient_bytes() ||
      !schedule_.on_answer(arrival.donor, answer.epoch, is_gradient, arrival.at))
    return false;
  if (arrays == 0) return true;

  const std::size_t elements = slice.piece.elements;
  values_.resize(arrays * elements);
  std::memcpy(values_.data(), answer.payload.bytes().data(), answer.payload.size());
  if (is_gradient) {
    replica_.arrays().write(values_, gradient_.get());
    set_counters(note);
    TESON_TRY_VOID(
        replica_.optimizer().replay(*note.update, slice.entry, slice.piece, gradient_.get()));
    return true;
  }
  const auto places = replica_.shard().places_of(slice.piece);
  for (std::size_t i = 0; i < state_arrays; ++i)
    replica_.arrays().write(std::span(values_).subspan(i * elements, elements), places[i]);
  return true;
}

void Follower::set_counters(const StepNote& note) {
  TrainingState& state = replica_.state();
  static_cast<StateCounters&>(state) = note.counters;
  state.missed_updates = note.missed_updates;
}

bool Follower::take_counters(std::int64_t step, std::uint64_t chain) {
  if (!newest_ || newest_->counters.step != step || newest_->counters.chain != chain ||
      !schedule_.is_level(step))
    return false;
  set_counters(*newest_);
  return true;
}

// Donors take turns, so that all have work when there are few slices.
void Follower::request(bool is_urgent) {
  for (bool has_asked = true; std::exchange(has_asked, false);) {
    for (auto& [donor, connection] : connections_) {
      const auto slice = schedule_.next_request(donor, is_urgent);
      if (!slice) continue;
      has_asked = true;
      const auto kind = static_cast<std::uint16_t>(CatchUpMessage::fetch);
      if (!connection.channel->send(kind, net::Payload(), *slice)) drop(donor, connection);
    }
  }
}

void Follower::tell_donors(CatchUpMessage kind) {
  for (auto& [donor, connection] : connections_) {
    if (connection.channel) connection.channel->send_note(static_cast<std::uint16_t>(kind), {});
  }
}

void Follower::drop(std::uint64_t donor, Connection& connection) {
  schedule_.on_lost(donor);
  connection = {.address = std::move(connection.address), .retry_at = now() + advance_max};
}

void Follower::drop_silent() {
  for (auto& [donor, connection] : connections_) {
    if (!connection.channel) continue;
    const std::uint64_t bytes = connection.channel->progress().received;
    if (std::exchange(connection.received_bytes, bytes) != bytes) connection.heard_at = now();
    if (now() - connection.heard_at > donor_silence_max) drop(donor, connection);
  }
}

}  // namespace teson::train

#include "teson/train/script/feed.h"

#include <algorithm>
#include <array>
#include <utility>

#include "teson/base/hash.h"
#include "teson/base/random.h"
#include "teson/train/arrays.h"

namespace teson::train {
namespace {

constexpr std::uint32_t record_tag = 4, receipt_tag = 5;
/// Even a slow connection carries this within a second.
constexpr std::size_t feed_piece_bytes = std::size_t{4} << 20;

// What follows the head, in the order of sending.
std::vector<std::span<std::byte>> body_of(FeedRecord& record) {
  auto pieces = chunks_of(std::as_writable_bytes(std::span(record.text)), feed_piece_bytes);
  for (const std::span<std::byte> piece : chunks_of(record.data(), feed_piece_bytes))
    pieces.push_back(piece);
  return pieces;
}

std::uint64_t digest_of_body(const FeedRecord& record) {
  return mix({hash64(record.text), hash64(record.data())});
}

}  // namespace

std::span<std::byte> FeedRecord::allocate(std::size_t bytes) {
  memory = host_arrays({})->allocate(bytes / sizeof(float) + 1);
  head.data_bytes = bytes;
  return data();
}

std::span<std::byte> FeedRecord::data() const {
  return {reinterpret_cast<std::byte*>(memory.get()), head.data_bytes};
}

void FeedRecord::apply(const net::Cipher& cipher) {
  const auto state = head.kind == Kind::snapshot ? data() : std::span<std::byte>();
  cipher.apply(head.nonce, std::array{std::as_writable_bytes(std::span(text)), state});
}

Result<FeedRecord> receive_record(comm::Communicator& link, int leader,
                                  const OnProgress& on_progress) {
  FeedRecord record;
  TESON_TRY_VOID(
      link.recv(std::as_writable_bytes(std::span(&record.head, 1)), leader, record_tag).wait());
  record.text.resize(record.head.text_bytes);
  record.allocate(record.head.data_bytes);
  for (const std::span<std::byte> piece : body_of(record)) {
    TESON_TRY_VOID(link.recv(piece, leader, record_tag).wait());
    on_progress();
  }
  if (digest_of_body(record) == record.head.digest) return record;
  return fail(ErrorKind::failed, "the leader's state was damaged on the way");
}

Result<void> send_receipt(comm::Communicator& link, int leader, const FeedReceipt& receipt) {
  return link.send(std::as_bytes(std::span(&receipt, 1)), leader, receipt_tag).wait();
}

void Feed::connect(comm::Communicator& link, const std::vector<Follower>& followers) {
  is_open_ = true;
  link_ = &link;
  connected_ = now();
  sent_bytes_ = 0;
  for (const auto& [rank, next] : followers) {
    const FeedReceipt start{.next = next.value_or(first_ + std::ssize(entries_))};
    Reader& reader = readers_.emplace_back(Reader{rank, !next.has_value(), start});
    receive_receipt(reader);
    for (Entry& entry : entries_)
      send(entry, reader);
  }
  look();
}

void Feed::disconnect() {
  link_ = nullptr;
  readers_.clear();
  for (Entry& entry : entries_)
    entry.pieces.clear();
}

// It skips a number, since rounds go unlogged from here on.
void Feed::close() {
  first_ += std::ssize(entries_) + 1;
  entries_.clear();
  is_open_ = false;
}

void Feed::add(FeedRecord record, const OnProgress& on_progress) {
  if (record.head.kind == FeedRecord::Kind::snapshot) snapshot_bytes_ = record.head.data_bytes;
  record.head.number = first_ + std::ssize(entries_);
  record.head.text_bytes = record.text.size();
  record.head.digest = digest_of_body(record);
  Entry& entry = entries_.emplace_back(Entry{std::move(record)});
  for (Reader& reader : readers_)
    send(entry, reader);
  look();
  while (fullness() > 2)
    drop_first(on_progress);
}

void Feed::send(Entry& entry, Reader& reader) {
  FeedRecord& record = entry.record;
  if (record.head.number < reader.latest.next) return;
  if (record.head.kind == FeedRecord::Kind::snapshot &&
      !std::exchange(reader.needs_snapshot, false))
    return;
  const auto head = std::as_bytes(std::span(&record.head, 1));
  entry.pieces.push_back({link_->send(head, reader.rank, record_tag), head.size()});
  for (const std::span<std::byte> piece : body_of(record))
    entry.pieces.push_back({link_->send(piece, reader.rank, record_tag), piece.size()});
}

void Feed::receive_receipt(Reader& reader) {
  const auto into = std::as_writable_bytes(std::span(&reader.arriving, 1));
  reader.receive = link_->recv(into, reader.rank, receipt_tag);
}

// A link that has failed ends the epoch, so its errors can wait until `admit`.
void Feed::look() {
  if (link_ == nullptr) return;
  std::int64_t needed = first_ + std::ssize(entries_);
  for (Reader& reader : readers_) {
    while (reader.receive->done() && reader.receive->wait()) {
      reader.latest = reader.arriving;
      receive_receipt(reader);
    }
    needed = std::min(needed, reader.latest.next);
  }
  for (Entry& entry : entries_) {
    for (; !entry.pieces.empty() && entry.pieces.front().sent.done(); entry.pieces.pop_front())
      sent_bytes_ += entry.pieces.front().bytes;
  }
  while (first_ < needed)
    drop_first([] {});
}

void Feed::wait_for(Entry& entry, const OnProgress& on_progress) {
  for (; !entry.pieces.empty(); entry.pieces.pop_front()) {
    if (!entry.pieces.front().sent.wait()) continue;
    sent_bytes_ += entry.pieces.front().bytes;
    on_progress();
  }
}

void Feed::drop_first(const OnProgress& on_progress) {
  wait_for(entries_.front(), on_progress);
  entries_.pop_front();
  ++first_;
}

double Feed::fullness() const {
  double bytes = 0, steps = 0;
  for (const Entry& entry : entries_) {
    const FeedRecord::Head& head = entry.record.head;
    if (head.kind != FeedRecord::Kind::round) continue;
    bytes += static_cast<double>(head.text_bytes + head.data_bytes);
    steps += head.data_bytes > 0 ? 1 : 0;
  }
  return std::max(bytes / static_cast<double>(std::max(snapshot_bytes_, log_bytes_min)),
                  steps / log_steps_max);
}

Feed::Lag Feed::lag(std::int64_t step) {
  look();
  Lag lag{.is_full = fullness() > 1};
  for (const Reader& reader : readers_)
    lag.is_level &= reader.latest.step >= step - 1;
  double unsent = 0;
  for (const Entry& entry : entries_) {
    for (const Piece& piece : entry.pieces)
      unsent += static_cast<double>(piece.bytes);
  }
  if (sent_bytes_ == 0 || now() == connected_) return lag;
  lag.bandwidth = static_cast<double>(sent_bytes_) / to_seconds(now() - connected_);
  lag.seconds = unsent / lag.bandwidth;
  return lag;
}

Result<void> Feed::admit(const OnProgress& on_progress) {
  Entry admission{{.head = {.kind = FeedRecord::Kind::admission}}};
  admission.record.head.number = first_ + std::ssize(entries_);
  admission.record.head.digest = digest_of_body(admission.record);
  for (Reader& reader : readers_)
    send(admission, reader);
  for (Entry& entry : entries_)
    wait_for(entry, on_progress);
  wait_for(admission, on_progress);
  for (Reader& reader : readers_) {
    while (true) {
      TESON_TRY_VOID(reader.receive->wait());
      if (reader.arriving.is_last != 0) break;
      on_progress();
      receive_receipt(reader);
    }
  }
  disconnect();
  return {};
}

}  // namespace teson::train

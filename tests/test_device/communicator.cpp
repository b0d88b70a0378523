#include "tests/test_device/communicator.h"

#include <algorithm>
#include <chrono>
#include <span>
#include <utility>

#include "tests/test_device/allocator.h"
#include "tests/test_device/counters.h"
#include "tests/test_device/process_state.h"

namespace teson::test_device {
namespace {

constexpr std::chrono::milliseconds progress_slice{2};
// It is finite in every floating-point type, so a check for NaN does not notice it.
constexpr std::byte garbage_byte{0x3c};

std::span<std::byte> bytes_of(const Transfer& transfer) {
  return {backing_memory(transfer.buffer.address), transfer.buffer.bytes};
}

}  // namespace

void Communicator::validate(const Transfer& transfer) const {
  const Access& buffer = transfer.buffer;
  TORCH_CHECK(transfer.peer >= 0 && transfer.peer < self_.ranks, buffer.operation, ": peer ",
              transfer.peer, " is not among ", self_.ranks, " ranks");
  if (buffer.bytes == 0) return;
  const c10::Device device = device_of(buffer.address, buffer.bytes, buffer.operation);
  TORCH_CHECK(device.index() == self_.device_index, buffer.operation, ": the buffer is on ", device,
              ", but the communicator is on device ", self_.device_index);
}

// The sizes are those of NCCL's transport/p2p.cc, net.cc and nvls.cc.
void Communicator::note_route(const Transfer& transfer) {
  if (transfer.peer == rank()) return;
  const bool is_local = is_local_.at(transfer.peer), receives = transfer.buffer.is_write;
  carried_.insert(is_local);
  TORCH_CHECK(carried_.size() == 1, "one communicator carries data within and between hosts");
  const auto allocate = [&](const std::string& name, int mebibytes) {
    if (!buffers_.insert(name).second) return;
    buffer_bytes_ += std::ptrdiff_t{mebibytes} << 20;
    count_nccl_bytes(std::ptrdiff_t{mebibytes} << 20);
  };
  if (transfer.is_collective) {
    allocate("ring", 12 * channels_);
    if (is_local) allocate("NVLS", 32 * ranks());
  } else if (is_local) {
    allocate(c10::str(receives, " ", transfer.peer), (receives ? 10 : 2) * channels_);
  } else {
    allocate(c10::str(receives, " network"), 2 * channels_);
  }
}

void Communicator::start_group(std::vector<Transfer> transfers) {
  for (const Transfer& transfer : transfers) {
    note_route(transfer);
    queue_access(transfer.stream, transfer.buffer);
  }
  for (const Transfer& transfer : transfers) {
    const auto is_own_source = [&](const Transfer& send) {
      return !send.buffer.is_write && send.peer == rank() &&
             send.buffer.address == transfer.buffer.address;
    };
    if (transfer.buffer.is_write && std::ranges::none_of(transfers, is_own_source))
      std::ranges::fill(bytes_of(transfer), garbage_byte);
  }
  group_ = std::move(transfers);
  is_posted_ = false;
  if (sends_garbage_ && !is_stalled_) {
    for (const PeerLink& link : links_)
      link.announce_abort();
    is_stalled_ = true;
  }
}

bool Communicator::progress() {
  const auto deadline = std::chrono::steady_clock::now() + progress_slice;
  do {
    std::vector<pollfd> waits;
    advance(waits);
    if (!bootstrap_ && group_.empty()) return true;
    ::poll(waits.data(), waits.size(), progress_slice.count());
  } while (std::chrono::steady_clock::now() < deadline);
  return false;
}

void Communicator::advance(std::vector<pollfd>& waits) {
  if (bootstrap_) {
    links_ = bootstrap_->progress(waits);
    for (std::size_t rank = 0; rank < links_.size(); ++rank)
      is_local_.push_back(bootstrap_->is_local(rank));
    if (!links_.empty()) bootstrap_.reset();
    return;
  }
  // A kernel behind a stalled one is queued, but its peers never hear from it.
  if (!is_stalled_) {
    if (!is_posted_ && !post_group()) return;
    for (PeerLink& link : links_)
      link.progress(waits);
  }
  if (waits.empty()) finish_group();
}

// Nothing is posted while another communicator stalls one of the streams.
bool Communicator::post_group() {
  for (const Transfer& transfer : group_) {
    const Locked<RaceDetector> detector;
    if (!detector->completes(detector->record(transfer.stream))) return false;
  }
  for (const Transfer& transfer : group_) {
    if (transfer.buffer.is_write) {
      links_[transfer.peer].receive(bytes_of(transfer));
    } else {
      links_[transfer.peer].send(bytes_of(transfer));
    }
  }
  is_posted_ = true;
  return true;
}

// The accesses are queued again, so an event recorded while in progress does not cover them.
void Communicator::finish_group() {
  is_stalled_ |= std::ranges::any_of(links_, &PeerLink::is_stalled);
  for (const Transfer& transfer : group_) {
    queue_access(transfer.stream, transfer.buffer);
    if (is_stalled_) Locked<RaceDetector>()->stall(transfer.stream, this);
  }
  group_.clear();
}

void Communicator::abort() {
  for (const PeerLink& link : links_)
    link.announce_abort();
  Locked<RaceDetector>()->release(this);
  count_nccl_bytes(-buffer_bytes_);
}

}  // namespace teson::test_device

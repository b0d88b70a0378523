#include "teson/train/recovery/open_column.h"

#include <chrono>
#include <memory>
#include <optional>
#include <utility>

#include <fmt/format.h>

namespace teson::train {
namespace {

// Tells the lighthouse that connecting or aborting is no hang, and the user why training waits.
class ConnectProgress {
 public:
  explicit ConnectProgress(Membership& membership) : membership_(membership) {}

  void begin_announcing() { began_ = now(); }
  void end_announcing() { began_.reset(); }

  void report() {
    membership_.add_progress();
    if (!began_ || now() - *began_ < announce_after_) return;
    membership_.announce(fmt::format(
        "has been connecting its GPUs to the other replicas for {} s, and training waits for that. "
        "It gives up on a call of NCCL or RCCL after {} s; NCCL_DEBUG=INFO logs what the call does",
        announce_after_.count(), connect_max.count()));
    announce_after_ *= 2;
  }

 private:
  Membership& membership_;
  std::optional<Instant> began_;
  std::chrono::seconds announce_after_{10};
};

Result<void> connect_devices(Column& column, const quorum::StartOrder& order, Arrays& arrays,
                             Membership& membership,
                             const std::shared_ptr<ConnectProgress>& progress) {
  const bool has_learners = quorum::has_learners(order.record);
  TransportOptions options;
  options.on_progress = [progress] { progress->report(); };
  options.on_broken = [&membership, has_learners, record = order.record](const Error& error,
                                                                         int peer) {
    const bool learners_give_way = has_learners && error.kind == ErrorKind::failed;
    if (!learners_give_way)
      membership.report_peer_lost(record.epoch, quorum::instance_of(record, peer), error.message);
  };
  auto transport = arrays.connect(*column.communicator, options);
  if (transport) {
    column.transport = std::move(*transport);
    return {};
  }
  Error error = transport.error();
  if (error.kind == ErrorKind::failed && !order.learner && membership.votes())
    error.kind = ErrorKind::disconnected;
  return fail(std::move(error));
}

// The lighthouse hears only the leader, which has to show progress for the slowest column.
void wait_for_other_columns(const Participant& replica, ConnectProgress& progress) {
  const bool may_be_slow = replica.arrays().on_device() || replica.arrays().has_fabric();
  if (!may_be_slow || replica.group().size() == 1) return;
  const comm::Work all = replica.group().ranks().barrier();
  for (const Instant end = now() + 2 * connect_max; !all.done() && now() < end;) {
    progress.report();
    sleep_for(std::chrono::milliseconds(1));
  }
}

}  // namespace

Result<void> open_column(Column& column, const quorum::StartOrder& order, const Connect& connect,
                         const Participant& replica, Membership& membership) {
  membership.set_phase(quorum::Phase::waiting_for_peers);
  column.close();
  const auto progress = std::make_shared<ConnectProgress>(membership);
  auto opened = attempt([&]() -> Result<void> {
    TESON_TRY(column.communicator, connect(order.record, order.rank));
    if (column.communicator->size() == 1) return {};
    if (order.rank == 0) progress->begin_announcing();
    return connect_devices(column, order, replica.arrays(), membership, progress);
  });
  wait_for_other_columns(replica, *progress);
  progress->end_announcing();
  return replica.group().agree(std::move(opened));
}

void close_column(Column& column, const Participant& replica, Membership& membership) {
  membership.set_phase(quorum::Phase::waiting_for_peers);
  column.close();
  ConnectProgress progress(membership);
  wait_for_other_columns(replica, progress);
}

}  // namespace teson::train

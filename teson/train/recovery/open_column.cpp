#include "teson/train/recovery/open_column.h"

#include <chrono>
#include <utility>

namespace teson::train {
namespace {

Result<void> connect_devices(Column& column, const quorum::StartOrder& order, Arrays& arrays,
                             Membership& membership) {
  const bool has_learners = quorum::has_learners(order.record);
  TransportOptions options;
  options.on_progress = [&membership] { membership.add_progress(); };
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
void wait_for_other_columns(const Participant& replica, Membership& membership) {
  if (!replica.arrays().on_device() || replica.group().size() == 1) return;
  const comm::Work all = replica.group().ranks().barrier();
  for (const Instant end = now() + 2 * connect_max; !all.done() && now() < end;) {
    membership.add_progress();
    sleep_for(std::chrono::milliseconds(1));
  }
}

}  // namespace

Result<void> open_column(Column& column, const quorum::StartOrder& order, const Connect& connect,
                         const Participant& replica, Membership& membership) {
  membership.set_phase(quorum::Phase::waiting_for_peers);
  column.close();
  auto opened = attempt([&]() -> Result<void> {
    TESON_TRY(column.communicator, connect(order.record, order.rank));
    if (column.communicator->size() == 1) return {};
    return connect_devices(column, order, replica.arrays(), membership);
  });
  wait_for_other_columns(replica, membership);
  return replica.group().agree(std::move(opened));
}

void close_column(Column& column, const Participant& replica, Membership& membership) {
  membership.set_phase(quorum::Phase::waiting_for_peers);
  column.close();
  wait_for_other_columns(replica, membership);
}

}  // namespace teson::train

#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/comm/communicator.h"
#include "teson/comm/host_transport.h"
#include "teson/job/config.h"
#include "teson/job/control.h"
#include "teson/net/loop.h"
#include "teson/quorum/member.h"
#include "teson/quorum/record.h"
#include "teson/train/group.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/replica_mesh.h"

namespace teson::train {

/// Who a rank is, and where it listens: `unix:/PATH`, or `tcp:HOST:0` for a free port.
struct LinkOptions {
  std::string job;
  std::string secret;  ///< of the job
  int replica = 0;
  int shard = 0;                   ///< rank in the group
  std::uint64_t instance = 0;      ///< of the group's present life
  std::string data_address;        ///< for the same shard's ranks of other groups
  std::string group_address{};     ///< for the other ranks of the group; empty: there are none
  std::size_t expected_peers = 0;  ///< at either address, however the job is scaled
};

/// What a rank has to know before it takes part, the same on all ranks of a group.
struct StartingPoint {
  std::uint64_t plan_hash = 0;  ///< of all that the ranks of a job must agree on
  std::int64_t step = 0;
  std::uint64_t chain = 0;
  std::uint64_t incarnation = 0;  ///< of the checkpoint that the state came from; 0: fresh
  std::int64_t work_ns = 0;       ///< what a microbatch took when it was tried
  bool has_state = true;          ///< false: it expects the state from others
};

/// Whom a communicator connects. That of an epoch's `holders`, its members without the learners,
/// can only precede that of `all`.
enum class Among : std::uint8_t { holders, all };

/// A rank's connections: to the others of its group, to the same shard of other groups (a new
/// communicator each epoch) and, from the group's leader, to the lighthouse. In the order of its
/// calls; `close` from any thread.
class Links {
 public:
  static Result<std::unique_ptr<Links>> listen(LinkOptions options);
  ~Links();

  /// The options' addresses, with the ports that were free.
  std::string data_address() const;
  std::string group_address() const;

  /// Connects the ranks of the group, which must all listen: blocks until all have come.
  /// Of `cluster`, only the degrees of model parallelism count.
  Result<void> meet(job::GroupPlace group, const job::ClusterSection& cluster = {});

  const Group& group() const { return *group_; }
  ReplicaMesh mesh() const;
  /// Together, before anything else that depends on what they compute with: `invalid`, naming both
  /// hosts, where two ranks of the group would round in different ways (Engine::execution_class).
  Result<void> compare_engines(const std::string& execution_class) const;
  /// The same ranks over connections of their own, for those who write checkpoints beside the step
  /// loop.
  const Group& writers() const { return *writers_; }

  /// Takes part in the epochs of a lighthouse. `waves`: leaves of the tree over which groups
  /// reduce. `invalid` where the ranks of the group differ in `start`. The loop outlives this.
  /// With the address of its Donor, a rank also follows before it enters.
  Result<void> join_quorum(net::Loop& loop, const net::Address& lighthouse, quorum::Mode mode,
                           int waves, const StartingPoint& start,
                           const std::string& donor_address = "");
  /// One epoch of all groups, given by replica, without a lighthouse.
  Result<void> join_fixed(const std::vector<job::GroupPlace>& groups, int waves,
                          const StartingPoint& start);
  Membership& membership() { return *membership_; }
  /// Null except on a group's first rank, after join_quorum.
  const quorum::MemberClient* member() const { return member_.get(); }
  /// On the group's leader: has the others go on without this group, whose ranks stay connected to
  /// each other. It does nothing and returns false while the lighthouse is out of reach.
  bool leave_quorum(const std::string& why, Duration timeout);

  /// The communicator of an epoch, among the ranks with this shard; `rank` of record.members is
  /// this group. Ends early, with `aborted`, when the epoch is fenced.
  Result<std::unique_ptr<comm::Communicator>> connect(const quorum::EpochRecord& record, int rank,
                                                      Among among = Among::all);

  /// Tells the lighthouse, which waits at most `timeout` for it, and ends every wait. `finished`:
  /// nobody needs to go on without this rank.
  void close(bool finished, const std::string& why, Duration timeout);

 private:
  explicit Links(LinkOptions options) : options_(std::move(options)) {}
  Result<std::unique_ptr<comm::Communicator>> connect_line(int stride, int size);
  Result<void> compare(const StartingPoint& start) const;
  void abort_below(std::int64_t epoch);
  void tell_fence(std::int64_t epoch);
  void hear_fences();

  LinkOptions options_;
  job::GroupPlace place_;
  std::unique_ptr<comm::HostTransport> group_transport_;
  std::uint64_t group_connections_ = 0;
  std::unique_ptr<Group> group_, writers_;
  std::vector<Group> axes_;  ///< as ReplicaMesh takes them; none without model parallelism
  std::unique_ptr<comm::HostTransport> transport_;
  /// From the leader to the others: the epochs below which nothing goes on.
  std::unique_ptr<comm::Communicator> fences_;
  struct Fence {
    std::int64_t epoch;
    std::optional<comm::Work> sent;
  };
  Mutex mutex_;
  std::list<Fence> fences_sent_;                  ///< on their way; under the mutex
  std::unique_ptr<quorum::MemberClient> member_;  ///< the leader's, with a lighthouse
  std::unique_ptr<Membership> membership_;
  Thread listener_;  ///< of the others
};

}  // namespace teson::train

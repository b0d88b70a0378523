#include "teson/train/recovery/links.h"

#include <algorithm>
#include <limits>
#include <mutex>
#include <span>
#include <utility>

#include <fmt/format.h>

#include "teson/base/host_name.h"
#include "teson/net/address.h"
#include "teson/quorum/deal.h"
#include "teson/train/recovery/member_addresses.h"

namespace teson::train {
namespace {

// Far beyond any lane: a peer that never comes is found otherwise.
constexpr Duration peers_wait_max = std::chrono::hours(24);

// The transport makes one communicator for each of its epochs, so each of ours has two of them.
std::uint64_t transport_epoch(std::int64_t epoch, Among among) {
  return 2 * static_cast<std::uint64_t>(epoch) + (among == Among::all ? 1 : 0);
}

Result<std::unique_ptr<comm::HostTransport>> listen_at(const std::string& address,
                                                       const LinkOptions& options) {
  TESON_TRY(auto parsed, net::Address::parse(address));
  return comm::HostTransport::listen({.address = std::move(parsed),
                                      .job_id = options.job,
                                      .secret = options.secret,
                                      .instance = options.instance,
                                      .held_time_max = peers_wait_max,
                                      .expected_peers = options.expected_peers});
}

}  // namespace

Result<std::unique_ptr<Links>> Links::listen(LinkOptions options) {
  std::unique_ptr<Links> links(new Links(std::move(options)));
  const LinkOptions& own = links->options_;
  TESON_TRY(links->transport_, listen_at(own.data_address, own));
  if (!own.group_address.empty()) {
    TESON_TRY(links->group_transport_, listen_at(own.group_address, own));
  }
  return links;
}

std::string Links::data_address() const {
  return transport_->address().to_string();
}
std::string Links::group_address() const {
  return group_transport_ ? group_transport_->address().to_string() : "";
}

// Connects the `size` ranks that lie `stride` apart and include this one.
Result<std::unique_ptr<comm::Communicator>> Links::connect_line(int stride, int size) {
  if (size == 1) return nullptr;
  comm::GroupOptions group;
  group.epoch = ++group_connections_;
  group.rank = options_.shard / stride % size;
  for (int member = 0; member < size; ++member) {
    const int rank = options_.shard + (member - group.rank) * stride;
    TESON_TRY(auto parsed,
              net::Address::parse(place_.group_addresses.at(static_cast<std::size_t>(rank))));
    group.addresses.push_back(std::move(parsed));
    group.instances.push_back(place_.instance);
  }
  group.connect_timeout = peers_wait_max;
  return group_transport_->connect(std::move(group));
}

ReplicaMesh Links::mesh() const {
  if (axes_.empty()) return *group_;
  return {*group_, axes_[0], axes_[1], axes_[2], axes_[3]};
}

Result<void> Links::meet(job::GroupPlace place, const job::ClusterSection& cluster) {
  place_ = std::move(place);
  const int size = static_cast<int>(place_.data_addresses.size());
  TESON_TRY(auto ranks, connect_line(1, size));
  group_ = std::make_unique<Group>(std::move(ranks));
  TESON_TRY(auto writers, connect_line(1, size));
  writers_ = std::make_unique<Group>(std::move(writers));
  TESON_TRY(fences_, connect_line(1, size));
  if (cluster.workers_per_lane() > 1) {
    const int tensor = cluster.tensor_parallel, stage = size / cluster.pipeline_parallel;
    for (const auto& [stride, count] :
         {std::pair(tensor, cluster.sharding_degree()), std::pair(1, tensor),
          std::pair(tensor, cluster.context_parallel),
          std::pair(stage, cluster.pipeline_parallel)}) {
      TESON_TRY(auto line, connect_line(stride, count));
      axes_.emplace_back(std::move(line));
    }
  }
  if (options_.shard > 0) listener_ = Thread("teson-fences", [this] { hear_fences(); });
  return {};
}

Links::~Links() {
  if (fences_) fences_->abort({ErrorKind::aborted, "the rank has ended"});
  if (listener_.joinable()) listener_.join();
}

void Links::abort_below(std::int64_t epoch) {
  transport_->abort_below(transport_epoch(epoch, Among::holders),
                          {ErrorKind::aborted, "a newer epoch is being formed"});
}

// A rank may be waiting for a peer that has gone on: the leader alone is told so.
void Links::tell_fence(std::int64_t epoch) {
  const std::lock_guard lock(mutex_);
  fences_sent_.remove_if([](const Fence& fence) { return fence.sent->done(); });
  for (int rank = 1; fences_ && rank < group_->size(); ++rank) {
    auto& fence = fences_sent_.emplace_back(Fence{epoch, {}});
    fence.sent = fences_->send(std::as_bytes(std::span(&fence.epoch, 1)), rank, 0);
  }
}

void Links::hear_fences() {
  std::int64_t epoch = 0;
  while (fences_->recv(std::as_writable_bytes(std::span(&epoch, 1)), 0, 0).wait())
    abort_below(epoch);
}

Result<void> Links::compare_engines(const std::string& execution_class) const {
  if (group_->size() == 1) return {};
  TESON_TRY(const auto classes, group_->gather_texts(execution_class));
  const auto other = std::find_if(classes.begin(), classes.end(),
                                  [&](const auto& each) { return each != classes.front(); });
  if (other == classes.end()) return {};
  TESON_TRY(const auto hosts, group_->gather_texts(host_name()));
  const auto shard = static_cast<std::size_t>(other - classes.begin());
  return fail(
      ErrorKind::invalid,
      fmt::format("ranks 0 (host '{}': {}) and {} (host '{}': {}) of replica {} round in "
                  "different ways, and cannot train together: give the run machines of one "
                  "kind",
                  hosts.front(), classes.front(), shard, hosts[shard], *other, options_.replica));
}

Result<void> Links::compare(const StartingPoint& start) const {
  TESON_TRY(const auto all, group_->all_gather(start));
  for (std::size_t shard = 0; shard < all.size(); ++shard) {
    const StartingPoint& other = all[shard];
    if (other.plan_hash != start.plan_hash) {
      return fail(ErrorKind::invalid,
                  fmt::format("ranks {} and {} of replica {} differ in configuration, corpus or "
                              "what a first pass gives, and cannot train together",
                              options_.shard, shard, options_.replica));
    }
    if (other.step != start.step || other.chain != start.chain ||
        other.incarnation != start.incarnation) {
      return fail(ErrorKind::failed,
                  fmt::format("rank {} of replica {} begins after step {}, rank {} after step {}: "
                              "they read different checkpoints",
                              options_.shard, options_.replica, start.step, shard, other.step));
    }
  }
  return {};
}

Result<void> Links::join_quorum(net::Loop& loop, const net::Address& lighthouse, quorum::Mode mode,
                                int waves, const StartingPoint& start,
                                const std::string& donor_address) {
  TESON_TRY_VOID(compare(start));
  TESON_TRY(const auto donors, group_->gather_texts(donor_address));
  if (group_->leads()) {
    quorum::MemberOptions options;
    options.lighthouse = lighthouse;
    options.job = options_.job;
    options.secret = options_.secret;
    options.instance = options_.instance;
    options.replica = options_.replica;
    options.data_address = join_addresses(place_.data_addresses, donors);
    options.follows = !donor_address.empty();
    options.plan_hash = start.plan_hash;
    options.lanes_total = waves;
    options.mode = mode;
    options.has_state = start.has_state;
    options.step = start.step;
    options.chain = start.chain;
    options.incarnation = start.incarnation;
    options.work = Duration(start.work_ns);
    options.on_fence = [this](std::int64_t epoch) {
      abort_below(epoch);
      tell_fence(epoch);
    };
    member_ = std::make_unique<quorum::MemberClient>(loop, std::move(options));
  }
  membership_ = group_membership(*group_, member_.get());
  return {};
}

Result<void> Links::join_fixed(const std::vector<job::GroupPlace>& groups, int waves,
                               const StartingPoint& start) {
  TESON_TRY_VOID(compare(start));
  quorum::StartOrder order;
  auto& record = order.record;
  record.epoch = 1;
  record.incarnation = start.incarnation + 1;
  record.lanes_total = waves;
  record.replicas_expected = static_cast<std::int32_t>(groups.size());
  record.base_step = start.step;
  const auto weights = quorum::choose_weights(waves, static_cast<int>(groups.size()));
  for (std::size_t replica = 0; replica < groups.size(); ++replica) {
    quorum::Member member;
    member.id = {groups[replica].instance, static_cast<std::int32_t>(replica), 0};
    member.data_address = join_addresses(groups[replica].data_addresses);
    member.lanes = weights[replica];
    record.members.push_back(std::move(member));
  }
  order.rank = options_.replica;
  membership_ = group_membership(*group_, nullptr, order);
  return {};
}

Result<std::unique_ptr<comm::Communicator>> Links::connect(const quorum::EpochRecord& record,
                                                           int rank, Among among) {
  comm::GroupOptions group;
  group.epoch = transport_epoch(record.epoch, among);
  group.rank = rank;
  for (const auto& member : record.members) {
    TESON_TRY(auto address, net::Address::parse(communicator_address(member, options_.shard)));
    group.addresses.push_back(std::move(address));
    group.instances.push_back(member.id.instance);
  }
  // A peer enters when its running lane is done, however long that takes; a dead one is seen at
  // once, a lost one is fenced.
  group.connect_timeout = peers_wait_max;
  if (!membership_->votes()) return transport_->connect(std::move(group));
  group.on_peer_lost = [membership = membership_.get(), epoch = record.epoch,
                        instances = group.instances](int peer) {
    membership->report_peer_lost(epoch, instances.at(static_cast<std::size_t>(peer)),
                                 "its data connection ended");
  };
  return transport_->connect(std::move(group));
}

bool Links::leave_quorum(const std::string& why, Duration timeout) {
  if (!member_ || !member_->connected()) return false;
  member_->leave(/*finished=*/false, why, timeout);
  return true;
}

void Links::close(bool finished, const std::string& why, Duration timeout) {
  if (member_) member_->leave(finished, why, timeout);
  const Error ended{ErrorKind::aborted, why};
  transport_->abort_below(std::numeric_limits<std::uint64_t>::max(), ended);
  if (group_transport_)
    group_transport_->abort_below(std::numeric_limits<std::uint64_t>::max(), ended);
}

}  // namespace teson::train

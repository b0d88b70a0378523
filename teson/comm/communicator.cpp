#include "teson/comm/communicator.h"

#include <algorithm>

#include <fmt/core.h>

#include "teson/base/check.h"
#include "teson/comm/command_queue.h"
#include "teson/comm/engine.h"
#include "teson/comm/exchange.h"
#include "teson/comm/reduce_jobs.h"

namespace teson::comm {
namespace {

Work refused(std::string message) {
  return ended_work(fail(ErrorKind::invalid, std::move(message)));
}

}  // namespace

Result<std::unique_ptr<Communicator>> Communicator::start(EngineOptions options) {
  TESON_CHECK(options.rank >= 0 && static_cast<std::size_t>(options.rank) < options.sockets.size(),
              options.rank, options.sockets.size());
  TESON_TRY(auto queue, CommandQueue::make());
  return std::unique_ptr<Communicator>(new Communicator(std::move(options), std::move(queue)));
}

Communicator::Communicator(EngineOptions options, std::shared_ptr<CommandQueue> queue)
    : rank_(options.rank),
      size_(static_cast<int>(options.sockets.size())),
      queue_(std::move(queue)),
      staging_(std::make_unique<Staging>()) {
  thread_ = Thread("teson-comm", [engine = std::make_shared<Engine>(std::move(options), queue_)] {
    engine->run();
  });
}

Communicator::~Communicator() {
  queue_->close();
  thread_.join();
}

void Communicator::abort(Error error) {
  queue_->abort(std::move(error));
}

void Communicator::wake() {
  queue_->notify();
}

Work Communicator::run(const char* name, std::size_t bytes, std::unique_ptr<Operation> operation) {
  Command command;
  command.name = name;
  command.bytes = bytes;
  command.operation = std::move(operation);
  return queue_->push(std::move(command));
}

Work Communicator::reduce(const char* name, std::size_t elements, ReduceJob job) {
  return run(name, elements * sizeof(float),
             std::make_unique<TiledReduce>(std::move(job), *staging_, queue_->interrupted()));
}

Work Communicator::reduce_scatter(std::span<const float> in, std::span<const std::size_t> cuts,
                                  std::span<float> out) {
  auto job = reduce_scatter_job(rank_, size_, in, cuts, out);
  return job ? reduce("reduce-scatter", in.size(), std::move(*job)) : ended_work(fail(job.error()));
}

Work Communicator::reduce_parts(ReduceParts parts) {
  const std::size_t elements = parts.elements;
  auto job = reduce_parts_job(rank_, size_, std::move(parts));
  return job ? reduce("all-reduce", elements, std::move(*job)) : ended_work(fail(job.error()));
}

Work Communicator::all_gather(std::span<const std::byte> in, std::span<std::byte> out) {
  if (out.size() != in.size() * static_cast<std::size_t>(size_)) {
    return refused(
        fmt::format("all_gather among {} ranks: in has {} bytes, out {}; expected {} in out", size_,
                    in.size(), out.size(), in.size() * static_cast<std::size_t>(size_)));
  }
  std::vector<Transfer> transfers;
  for (std::size_t peer = 0; peer < static_cast<std::size_t>(size_); ++peer) {
    transfers.push_back({in, out.subspan(peer * in.size(), in.size())});
  }
  return run("all-gather", out.size(), std::make_unique<Exchange>(rank_, std::move(transfers)));
}

Work Communicator::all_gather_shares(std::span<std::byte> data, std::span<const std::size_t> cuts) {
  if (const auto fits = check_cuts(cuts, size_, data.size()); !fits)
    return ended_work(fail(fits.error()));
  const auto share_of = [&](int rank) {
    const auto at = static_cast<std::size_t>(rank);
    return data.subspan(cuts[at], cuts[at + 1] - cuts[at]);
  };
  std::vector<Transfer> transfers;
  for (int peer = 0; peer < size_; ++peer)
    transfers.push_back({share_of(rank_), share_of(peer)});
  return run("all-gather", data.size(), std::make_unique<Exchange>(rank_, std::move(transfers)));
}

Work Communicator::broadcast(std::span<std::byte> data, int root) {
  if (root < 0 || root >= size_)
    return refused(fmt::format("broadcast: root {} is not a rank of a group of {}", root, size_));
  std::vector<Transfer> transfers(static_cast<std::size_t>(size_));
  if (rank_ == root) {
    for (Transfer& transfer : transfers)
      transfer.to = data;
  } else {
    transfers[static_cast<std::size_t>(root)].from = data;
  }
  return run("broadcast", data.size(), std::make_unique<Exchange>(rank_, std::move(transfers)));
}

Work Communicator::barrier() {
  const Transfer nothing{std::span<const std::byte>{}, std::span<std::byte>{}};
  return run("barrier", 0,
             std::make_unique<Exchange>(
                 rank_, std::vector<Transfer>(static_cast<std::size_t>(size_), nothing)));
}

Work Communicator::message(Command command) {
  if (command.peer < 0 || command.peer >= size_ || command.peer == rank_) {
    return refused(
        fmt::format("send and recv: expected another rank of a group of {}, found {} at rank {}",
                    size_, command.peer, rank_));
  }
  if (chunks_of(std::max(command.source.size(), command.target.size())) >= items_max) {
    return refused(
        fmt::format("send and recv: at most {} bytes at once", (items_max - 1) * chunk_bytes));
  }
  return queue_->push(std::move(command));
}

Work Communicator::send(std::span<const std::byte> data, int to, std::uint32_t tag) {
  Command command;
  command.kind = Command::Kind::send;
  command.peer = to;
  command.tag = tag;
  command.source = data;
  command.name = "send";
  command.bytes = data.size();
  return message(std::move(command));
}

Work Communicator::recv(std::span<std::byte> data, int from, std::uint32_t tag) {
  Command command;
  command.kind = Command::Kind::receive;
  command.peer = from;
  command.tag = tag;
  command.target = data;
  command.name = "receive";
  command.bytes = data.size();
  return message(std::move(command));
}

}  // namespace teson::comm

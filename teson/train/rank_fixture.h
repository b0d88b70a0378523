#pragma once

#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include <sys/resource.h>

#include "teson/base/pages.h"
#include "teson/comm/group_fixture.h"
#include "teson/data/batch.h"
#include "teson/train/replica.h"
#include "teson/train/testing.h"

namespace teson::train::test {

/// A model with a matrix "w" of three blocks and a vector "b". The weight at element i starts as i.
/// Every element of a batch's gradient, and its loss, is 10 · lane + microbatch + 1.
inline Result<std::unique_ptr<Engine>> counting_engine(const job::Config&, std::size_t) {
  const auto draw = [](std::size_t parameter, std::int64_t first, std::span<float> into) {
    std::int64_t element = (parameter == 0 ? 0 : 3 * flat_block) + first;
    for (float& weight : into)
      weight = static_cast<float>(element++);
    return Result<void>();
  };
  const auto run = [](const PassCall& call) {
    const auto value = static_cast<float>(10 * call.batch.lane + call.batch.microbatch + 1);
    std::for_each_n(call.gradient, 3 * flat_block + 16, [&](float& element) { element += value; });
    return PassResult{.loss = value, .targets = 4};
  };
  return engine_of({.parameters = {{"w", {3, flat_block}}, {"b", {16}}}, .draw = draw, .run = run});
}

/// While this lives, ranks do not map each other's memory: see may_refuse_common_memory.
class WithoutSharedMemory {
 public:
  WithoutSharedMemory() {
    ::getrlimit(RLIMIT_FSIZE, &before_);
    const rlimit finite{std::min(before_.rlim_cur, rlim_t{1} << 40), before_.rlim_max};
    ::setrlimit(RLIMIT_FSIZE, &finite);
  }
  ~WithoutSharedMemory() { ::setrlimit(RLIMIT_FSIZE, &before_); }
  WithoutSharedMemory(const WithoutSharedMemory&) = delete;
  WithoutSharedMemory& operator=(const WithoutSharedMemory&) = delete;

 private:
  rlimit before_{};
};

/// Runs `body` for each rank of a replica, on a thread of its own.
inline void on_each_rank(job::Config config, int shards, const std::function<void(Replica&)>& body,
                         const MakeEngine& make = counting_engine) {
  config.data.function = "none:needed";
  comm::test::TestGroup sockets(shards);
  std::vector<Group> groups;
  for (auto& communicator : sockets.connect(1))
    groups.emplace_back(std::move(communicator));
  std::vector<std::jthread> threads;
  for (const Group& group : groups)
    threads.emplace_back(
        [&] { body(*comm::test::must(Replica::create(config, {}, make, group))); });
}

/// A collective: all weights in the order of the layout.
inline std::vector<float> weights_of(const Replica& replica) {
  std::vector<float> all;
  for (const FlatEntry& entry : replica.engine().layout().entries) {
    EXPECT_TRUE(replica.store().visit(
        entry, [&](auto values) { all.insert(all.end(), values.begin(), values.end()); }));
  }
  return all;
}

}  // namespace teson::train::test

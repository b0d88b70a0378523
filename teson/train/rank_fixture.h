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

namespace teson::train::test {

/// A model with a matrix "w" of three blocks and a vector "b". The weight at element i starts as i.
/// Every element of a batch's gradient, and its loss, is 10 · lane + microbatch + 1.
class CountingEngine final : public Engine {
 public:
  CountingEngine() {
    layout_.add("w", {3, flat_block}, true);
    layout_.add("b", {16}, false);
    pages_ = allocate_pages(static_cast<std::size_t>(layout_.elements) * sizeof(float));
  }
  std::string execution_class() const override { return "counting"; }
  const FlatLayout& layout() const override { return layout_; }
  float* weights() override { return reinterpret_cast<float*>(pages_.get()); }
  void publish(std::int64_t, std::int64_t) override {}
  Result<void> draw(std::int64_t begin, std::int64_t end) override {
    for (std::int64_t i = begin; i < end; ++i)
      weights()[i] = static_cast<float>(i);
    return {};
  }
  Result<float> add_gradient(const data::Batch& batch, float* gradient) override {
    const float value = *loss(batch);
    std::for_each_n(gradient, layout_.elements, [&](float& element) { element += value; });
    return value;
  }
  Result<float> loss(const data::Batch& batch) override {
    return static_cast<float>(10 * batch.lane + batch.microbatch + 1);
  }
  double targets(const data::Batch&) const override { return 4; }
  Result<void> orthogonalize(float*, std::int64_t, std::int64_t) override { return {}; }
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override {
    work(0, count);
  }

 private:
  FlatLayout layout_;
  std::shared_ptr<std::byte[]> pages_;
};

inline Result<std::unique_ptr<Engine>> counting_engine(const job::Config&, std::size_t) {
  return std::make_unique<CountingEngine>();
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

// The step loop with a model that needs no library: ranks are threads of one process, over real
// sockets and with a real lighthouse.
#include "teson/train/trainer.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cmath>
#include <condition_variable>
#include <filesystem>
#include <functional>
#include <limits>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/base/test_folder.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/checkpoint/testing.h"
#include "teson/comm/host_transport.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"
#include "teson/quorum/quorum_fixture.h"
#include "teson/train/recovery/links.h"
#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/train/testing.h"
#include "teson/train/testing/ballast.h"
#include "teson/train/training_loop.h"

namespace teson::train {
namespace {

// Where a rank is, for faults that are put in there.
struct Place {
  int replica;
  int shard;
  std::int64_t step;
  job::FaultPhase phase;
  Trainer& trainer;
  Replica& replica_state;
};
// Returns whether the gradient is to be poisoned; may throw, and the rank dies.
using Rule = std::function<bool(const Place&)>;

constexpr int planned_steps = 30;

// One table of logits, the same for every position: trained, it knows how frequent each token is,
// and its loss is the entropy of the corpus. Beside it lies ballast, several tiles of weights that
// do not bear on the loss and whose gradients depend on the order in which they are added.
class UnigramModel {
 public:
  // Called before each of a pass's transfers within the group: 0 and 2 gather weights, 1 and 3
  // scatter gradients.
  using OnTransfer = std::function<void(std::uint64_t step, int transfer)>;
  static constexpr int transfers = 4;

  // `is_near`: the ranks of a group may map the same weights, as on one host.
  static std::unique_ptr<Engine> engine(std::size_t vocabulary, bool is_near = true,
                                        OnTransfer on_transfer = {},
                                        std::int64_t ballast = 200'001) {
    UnigramModel model;
    model.vocabulary_ = vocabulary;
    model.on_transfer_ = std::move(on_transfer);
    model.layout_.add({"logits", {static_cast<std::int64_t>(vocabulary)}});
    model.layout_.add({"ballast", {3, ballast}});
    return test::engine_of({.parameters = model.layout_.entries,
                            .run = model,
                            .gathers = Gathers::on_demand,
                            .shares_memory = is_near});
  }

  Result<PassResult> operator()(const PassCall& call) {
    const data::Batch& batch = call.batch;
    float* const gradient = call.gradient;
    weights_ = test::floats_of(call.weights.trained);
    buckets_ = call.buckets;
    const std::array<std::size_t, 2> order = {0, 1};
    TESON_TRY_VOID(transfer(batch, 0, [&] { return buckets_->gather(order, {}); }));
    const auto [log_sum, losses] = loss_of(batch);
    double count = 0;
    for (std::size_t i = 0; i < batch.tokens.size(); ++i) {
      if (!is_target(batch, i)) continue;
      gradient[batch.tokens[i]] -= 1;
      ++count;
    }
    for (std::size_t token = 0; token < vocabulary_; ++token)
      gradient[token] += static_cast<float>(count * std::exp(weights_[token] - log_sum));
    if (buckets_ != nullptr) buckets_->drop(0);
    TESON_TRY_VOID(transfer(batch, 1, [&] { return buckets_->scatter(0); }));
    TESON_TRY_VOID(
        transfer(batch, 2, [&] { return buckets_->gather(std::span(order).last(1), {}); }));
    const FlatEntry& ballast = layout_.entries[1];
    std::vector<float> terms(batch.tokens.size());
    for (std::size_t i = 0; const std::int64_t token : batch.tokens)
      terms[i++] = 1e-3F / static_cast<float>(1 + std::max(token, ~token));
    test::add_ballast_gradient(std::span(gradient + ballast.offset, ballast.elements),
                               weights_ + ballast.offset, terms);
    if (buckets_ != nullptr) buckets_->drop(1);
    TESON_TRY_VOID(transfer(batch, 3, [&] { return buckets_->scatter(1); }));
    return PassResult{static_cast<float>(losses), count};
  }

 private:
  Result<void> transfer(const data::Batch& batch, int number,
                        const std::function<Result<void>()>& run) {
    if (buckets_ == nullptr) return {};
    if (on_transfer_) on_transfer_(batch.step, number);
    return run();
  }
  // Nobody predicts the first token of a row, nor a masked one.
  static bool is_target(const data::Batch& batch, std::size_t i) {
    return i % batch.width != 0 && batch.tokens[i] >= 0;
  }
  std::pair<double, double> loss_of(const data::Batch& batch) const {
    double sum = 0;
    for (std::size_t token = 0; token < vocabulary_; ++token)
      sum += std::exp(static_cast<double>(weights_[token]));
    const double log_sum = std::log(sum);
    double losses = 0;
    for (std::size_t i = 0; i < batch.tokens.size(); ++i) {
      if (is_target(batch, i))
        losses += log_sum - weights_[static_cast<std::size_t>(batch.tokens[i])];
    }
    return {log_sum, losses};
  }

  std::size_t vocabulary_ = 0;
  OnTransfer on_transfer_;
  PassBuckets* buckets_ = nullptr;
  FlatLayout layout_;
  const float* weights_ = nullptr;
};

// What the ranks of a test tell it.
class Diary {
 public:
  void finished(const job::RunEnd& finish) {
    const std::lock_guard lock(mutex_);
    finish_ = finish;
    changed_.notify_all();
  }
  // How the job ended, as soon as a rank says so; the test fails if none does.
  job::RunEnd take_finish() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, quorum::patience, [&] { return finish_.has_value(); }));
    return std::exchange(finish_, std::nullopt).value_or(job::RunEnd{});
  }

  void states_differ(const job::StateReport& found) {
    const std::lock_guard lock(mutex_);
    if (!difference_) difference_ = found;
    changed_.notify_all();
  }
  job::StateReport wait_difference() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, quorum::patience, [&] { return difference_.has_value(); }));
    return difference_.value_or(job::StateReport{});
  }

  void caught_up() {
    const std::lock_guard lock(mutex_);
    ++learners_;
    changed_.notify_all();
  }
  // Until a rank that came later has got the state of the others.
  void wait_caught_up() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, quorum::patience, [&] { return learners_ > 0; }));
    learners_ = 0;
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  int learners_ = 0;
  std::optional<job::RunEnd> finish_;
  std::optional<job::StateReport> difference_;
};

// One rank, on a thread of its own.
struct Rank {
  std::unique_ptr<Links> links;
  std::unique_ptr<Replica> replica;
  std::unique_ptr<Trainer> trainer;
  std::vector<job::StepReport> steps;
  Result<void> outcome;  // once the thread has ended
  Instant ended;
  std::thread thread;
};

// The ranks of a replica.
struct ReplicaGroup {
  job::GroupPlace place;
  std::vector<std::unique_ptr<Rank>> ranks;
  std::atomic<bool> told_to_end = false;

  // As their processes do when they are told to end.
  void end() {
    told_to_end = true;
    for (const auto& rank : ranks) {
      if (rank->links) rank->links->close(true, "the test is over", std::chrono::milliseconds(200));
    }
    join();
  }
  void join() {
    for (const auto& rank : ranks) {
      if (rank->thread.joinable()) rank->thread.join();
    }
  }
  ~ReplicaGroup() { end(); }
};

Result<std::unique_ptr<Engine>> make_engine(const job::Config&, std::size_t vocabulary) {
  return UnigramModel::engine(vocabulary);
}

class TrainerTest : public quorum::QuorumFixture {
 protected:
  static void SetUpTestSuite() {
    folder = std::make_unique<TestFolder>();
    corpus = folder->path() / "corpus";
    const auto prepared = data::prepare(
        {.corpus = {.sources = {"builtin:tiny"}}, .folder = corpus, .vocabulary_size = 300});
    ASSERT_TRUE(prepared) << prepared.error().message;
  }
  static void TearDownTestSuite() { folder.reset(); }

  void SetUp() override {
    QuorumFixture::SetUp();
    diary = std::make_unique<Diary>();
    const std::string text = fmt::format(
        "[batch]\nlanes = 4\nsequences = 2\nsequence_length = 64\n"
        "[train]\nsteps = {}\n"
        "[optimizer]\nlearning_rate = 0.3\nclip_norm = 0\n",
        planned_steps);
    config = job::parse_config(text, "test").value();
  }

  // What the process of a rank does.
  Result<void> run_rank(Rank& rank, const ReplicaGroup& group, int number, int shard,
                        const Rule& inject) {
    TESON_TRY_VOID(rank.links->meet(group.place));
    const MakeEngine make = [&](const job::Config&,
                                std::size_t vocabulary) -> Result<std::unique_ptr<Engine>> {
      return UnigramModel::engine(
          vocabulary, is_near,
          [=, this](std::uint64_t step, int transfer) {
            if (on_transfer) on_transfer(number, shard, step, transfer);
          },
          ballast);
    };
    TESON_TRY(rank.replica, Replica::create(config, corpus, make, rank.links->group()));
    StartingPoint start{.plan_hash = 7};
    TESON_TRY(start.chain, rank.replica->shard().weights_hash(7));
    rank.replica->state().chain = start.chain;
    if (lighthouse_) {
      TESON_TRY_VOID(rank.links->join_quorum(member_loop_, address(), quorum::Mode::exact,
                                             rank.replica->waves(), start));
    } else {
      TESON_TRY_VOID(rank.links->join_fixed({group.place}, rank.replica->waves(), start));
    }
    TrainerOptions options;
    options.replica = number;
    options.connect = [&rank](const quorum::EpochRecord& record, int own) {
      return rank.links->connect(record, own);
    };
    options.events.committed = [&rank](const auto& step) { rank.steps.push_back(step); };
    options.events.entered = [this](std::int64_t, bool was_learner) {
      if (was_learner) diary->caught_up();
    };
    options.events.finished = [this](const job::RunEnd& finish) { diary->finished(finish); };
    options.events.states_differ = [this](const auto& found) { diary->states_differ(found); };
    if (inject) {
      options.inject = [=, &rank](std::int64_t step, job::FaultPhase phase) {
        return inject({number, shard, step, phase, *rank.trainer, *rank.replica});
      };
    }
    rank.trainer =
        std::make_unique<Trainer>(*rank.replica, rank.links->membership(), std::move(options));
    return run_training_loop(*rank.trainer, rank.replica->optimizer());
  }

  std::unique_ptr<ReplicaGroup> run_group(int number, int shards, const Rule& inject = {}) {
    auto group = std::make_unique<ReplicaGroup>();
    group->place.instance = entropy64();
    for (int shard = 0; shard < shards; ++shard) {
      const auto place =
          fmt::format("unix:{}/{:x}-{}", folder_.string(), group->place.instance, shard);
      auto rank = std::make_unique<Rank>();
      rank->links = Links::listen({.job = "job",
                                   .secret = "secret",
                                   .replica = number,
                                   .shard = shard,
                                   .instance = group->place.instance,
                                   .data_address = place + "-data",
                                   .group_address = place + "-group"})
                        .value();
      group->place.data_addresses.push_back(rank->links->data_address());
      group->place.group_addresses.push_back(rank->links->group_address());
      group->ranks.push_back(std::move(rank));
    }
    for (int shard = 0; shard < shards; ++shard) {
      Rank& rank = *group->ranks[static_cast<std::size_t>(shard)];
      rank.thread = std::thread([this, &rank, group = group.get(), number, shard, inject] {
        try {
          rank.outcome = run_rank(rank, *group, number, shard, inject);
        } catch (const std::exception& error) {
          rank.outcome = fail(ErrorKind::failed, error.what());
        }
        rank.ended = now();
        if (rank.outcome || group->told_to_end) return;
        // It is dead: so its connections end.
        rank.trainer.reset();
        rank.replica.reset();
        rank.links.reset();
      });
    }
    return group;
  }

  using Groups = std::vector<std::unique_ptr<ReplicaGroup>>;
  Groups run_groups(int replicas, int shards, const Rule& inject = {}) {
    start_lighthouse(replicas);
    start_agent();
    Groups groups;
    for (int number = 0; number < replicas; ++number)
      groups.push_back(run_group(number, shards, inject));
    return groups;
  }

  // What one replica comes to without a lighthouse.
  job::RunEnd finish_alone(int shards, const Rule& inject = {}) {
    const auto group = run_group(0, shards, inject);
    auto finish = diary->take_finish();
    group->end();
    return finish;
  }

  // Waits for the job's end, ends all ranks, and holds each one's weights against those that the
  // job ended with.
  job::RunEnd finish_of(const Groups& groups) {
    auto finish = diary->take_finish();
    for (const auto& group : groups)
      group->end();
    for (const auto& group : groups) {
      for (const auto& rank : group->ranks)
        EXPECT_EQ(rank->replica->shard().weights_sha256([] {}).value(), finish.weights_sha256);
    }
    return finish;
  }

  inline static std::unique_ptr<TestFolder> folder;
  inline static std::filesystem::path corpus;
  job::Config config;
  std::unique_ptr<Diary> diary;
  bool is_near = true;  // the ranks of a group to each other
  std::int64_t ballast = 200'001;
  std::function<void(int replica, int shard, std::uint64_t step, int transfer)> on_transfer;
};

// The mean of the last five steps.
double late_loss(const Rank& rank) {
  double loss = 0;
  for (auto step = rank.steps.end() - 5; step != rank.steps.end(); ++step)
    loss += step->step.loss / 5;
  return loss;
}

TEST_F(TrainerTest, training_brings_the_loss_down_to_the_entropy_of_the_corpus) {
  const auto group = run_group(0, 1);
  const job::RunEnd finish = diary->take_finish();
  group->end();
  const Rank& rank = *group->ranks.front();
  EXPECT_TRUE(rank.outcome) << rank.outcome.error().describe();
  ASSERT_EQ(rank.steps.size(), std::size_t{planned_steps});
  EXPECT_EQ(finish.kind, job::EndKind::completed);
  // Before the first update every token is as likely as any other.
  EXPECT_NEAR(rank.steps.front().step.loss, std::log(300.0), 1e-5);
  EXPECT_NEAR(late_loss(rank), rank.replica->samples().corpus()->manifest().train_entropy, 0.15);
}

TEST_F(TrainerTest, any_mesh_ends_with_the_weights_of_one_rank) {
  const job::RunEnd expected = finish_alone(1);
  for (const int shards : {2, 4}) {
    for (const bool near : {true, false}) {
      is_near = near;
      const job::RunEnd finish = finish_alone(shards);
      EXPECT_EQ(finish.weights_sha256, expected.weights_sha256) << shards << near;
    }
  }
  const std::pair<int, int> meshes[] = {{2, 1}, {3, 1}, {1, 2}, {2, 2}};
  for (const auto& [replicas, shards] : meshes) {
    const job::RunEnd finish = finish_of(run_groups(replicas, shards));
    EXPECT_EQ(finish.weights_sha256, expected.weights_sha256) << replicas << " x " << shards;
    TearDown();
    SetUp();
  }
}

TEST_F(TrainerTest, whatever_a_group_shares_it_ends_with_the_weights_of_one_rank) {
  config.batch.microbatches = 2;
  const std::string expected = finish_alone(1).weights_sha256;
  for (const auto share : {job::Share::gradients, job::Share::weights}) {
    config.cluster.share = share;
    config.cluster.buckets = {"*"};  // both, as small as they are
    for (const int shards : {2, 4}) {
      for (const bool near : {true, false}) {
        is_near = near;
        EXPECT_EQ(finish_alone(shards).weights_sha256, expected)
            << to_string(share) << shards << near;
      }
    }
  }
}

TEST_F(TrainerTest, a_first_pass_has_the_same_digest_however_ranks_share_a_large_parameter) {
  ballast = 6'000'001;  // more than ranks on one host show each other at once
  config.train.steps = 1;
  config.cluster.share = job::Share::gradients;
  config.cluster.buckets = {"*"};
  std::mutex mutex;
  std::set<std::uint64_t> digests;
  for (const bool near : {true, false}) {
    is_near = near;
    finish_alone(2, [&](const Place& at) {
      if (at.phase != job::FaultPhase::compute) return false;
      const auto trial = at.replica_state.lanes().trial();
      const std::lock_guard lock(mutex);
      digests.insert(trial.value().digest);
      return false;
    });
  }
  EXPECT_EQ(digests.size(), 1);
}

TEST_F(TrainerTest, ranks_on_one_host_have_the_weights_once) {
  for (const bool near : {true, false}) {
    is_near = near;
    const auto group = run_group(0, 2);
    diary->take_finish();
    group->end();
    Replica &first = *group->ranks.front()->replica, &second = *group->ranks.back()->replica;
    const std::string before = second.shard().weights_sha256([] {}).value();
    first.state().arrays.front().front() += 1;
    EXPECT_EQ(second.shard().weights_sha256([] {}).value() != before, near);
  }
}

TEST_F(TrainerTest, a_rank_that_dies_at_a_transfer_takes_its_group_along_and_no_step_is_lost) {
  const std::string expected = finish_alone(1).weights_sha256;
  for (int place = 0; place < 2 * UnigramModel::transfers; ++place) {
    const int deadly = place / 2;
    is_near = place % 2 == 0;
    config.cluster.share = job::Share::weights;
    config.cluster.buckets = {"*"};
    std::atomic<bool> lives = true;
    on_transfer = [&](int replica, int shard, std::uint64_t step, int transfer) {
      if (replica == 1 && shard == 1 && step == 6 && transfer == deadly && lives.exchange(false))
        throw std::runtime_error("dies here");
    };
    auto groups = run_groups(2, 2);
    groups[1]->join();
    const Rank &dead = *groups[1]->ranks.back(), &other = *groups[1]->ranks.front();
    EXPECT_EQ(dead.outcome.error().message, "dies here");
    EXPECT_EQ(other.outcome.error().kind, ErrorKind::disconnected);
    const double after_ms = to_ms(other.ended - dead.ended);
    RecordProperty(fmt::format("transfer_{}{}_left_after_us", deadly, is_near ? "_near" : ""),
                   static_cast<int>(1000 * after_ms));
    agent_->report_dead(groups[1]->place.instance, quorum::Cause::process_ended, "signal 9", now());
    groups[1] = run_group(1, 2);
    diary->wait_caught_up();
    EXPECT_EQ(diary->take_finish().weights_sha256, expected) << deadly << is_near;
    for (const auto& group : groups)
      group->end();
    TearDown();
    SetUp();
  }
}

TEST_F(TrainerTest, wherever_a_replica_dies_the_others_finish_the_step_and_a_new_one_catches_up) {
  const std::string expected = finish_alone(1).weights_sha256;
  for (const int shards : {1, 2}) {
    for (const auto deadly : {job::FaultPhase::compute, job::FaultPhase::reduce,
                              job::FaultPhase::vote, job::FaultPhase::apply}) {
      // One rank dies; the others of its group end by themselves.
      auto groups = run_groups(3, shards, [=](const Place& at) {
        if (at.replica == 1 && at.shard == shards - 1 && at.step == 7 && at.phase == deadly)
          throw std::runtime_error("dies here");
        return false;
      });
      groups[1]->join();
      EXPECT_EQ(groups[1]->ranks.back()->outcome.error().message, "dies here");
      EXPECT_FALSE(groups[1]->ranks.front()->outcome);
      agent_->report_dead(groups[1]->place.instance, quorum::Cause::process_ended, "signal 9",
                          now());
      groups[1] = run_group(1, shards);
      diary->wait_caught_up();
      EXPECT_EQ(finish_of(groups).weights_sha256, expected) << to_string(deadly) << ", " << shards;
      TearDown();
      SetUp();
    }
  }
}

TEST_F(TrainerTest, a_gradient_that_is_not_finite_is_skipped_by_all) {
  const Rule inject = [](const Place& at) {
    return at.replica == 0 && at.step == 5 && at.phase == job::FaultPhase::compute;
  };
  const std::string expected = finish_alone(1, inject).weights_sha256;
  const auto groups = run_groups(2, 1, inject);
  EXPECT_EQ(finish_of(groups).weights_sha256, expected);
  for (const auto& group : groups) {
    for (const auto& step : group->ranks.front()->steps)
      EXPECT_EQ(step.step.skipped, step.step.step == 5) << step.step.step;
  }
}

TEST_F(TrainerTest, a_step_that_has_nothing_to_learn_has_no_loss) {
  const Group group;
  const auto replica = Replica::create(config, corpus, make_engine, group).value();
  const std::vector<float> nothing(replica->shard().buffer().elements());
  const StepOutcome outcome = replica->optimizer().apply(nothing.data(), 0, 2 * 64).value();
  EXPECT_TRUE(std::isnan(outcome.loss)) << outcome.loss;
  EXPECT_EQ(outcome.gradient_norm, 0);
  EXPECT_FALSE(outcome.skipped);
}

TEST_F(TrainerTest, a_bit_that_changes_in_memory_is_found_soon_and_its_replica_named) {
  for (const int shards : {1, 2}) {
    for (std::size_t array = 0; array < 3; ++array) {
      const auto groups = run_groups(3, shards, [=](const Place& at) {
        if (at.replica == 1 && at.shard == shards - 1 && at.step == 5 &&
            at.phase == job::FaultPhase::apply) {
          float& value = at.replica_state.state().arrays[array][70'000];
          value = std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) ^ 1U << 20);
        }
        return false;
      });
      const job::StateReport found = diary->wait_difference();
      EXPECT_EQ(found.replicas, std::vector<std::int32_t>{1}) << array << ", " << shards;
      EXPECT_GT(found.step, 5);
      EXPECT_LE(found.step, 5 + ShardedState::digest_parts);
      EXPECT_LT(found.clean_step, 5);
      for (const auto& group : groups)
        group->end();
      TearDown();
      SetUp();
    }
  }
}

TEST_F(TrainerTest, a_wish_to_stop_ends_all_at_the_same_step) {
  const job::RunEnd finish = finish_of(run_groups(2, 2, [](const Place& at) {
    if (at.replica == 1 && at.step == 10 && at.phase == job::FaultPhase::reduce)
      at.trainer.request_stop();
    return false;
  }));
  EXPECT_EQ(finish.kind, job::EndKind::stopped);
  EXPECT_EQ(finish.step, 10);
}

TEST_F(TrainerTest, with_the_optimizers_state_a_new_run_takes_the_step_that_the_old_one_would) {
  config.optimizer.schedule = job::ScheduleKind::wsd;  // the same rate at every step
  const Group group;
  const auto old = Replica::create(config, corpus, make_engine, group).value();
  const std::int64_t tokens = 2 * 64;
  std::vector<float> gradient;
  const auto next_gradient = [&] {
    gradient.assign(old->shard().buffer().elements(), 0);
    const auto wave = old->lanes().compute(0, gradient.data(), [] {}).value();
    old->shard().buffer().write_totals(wave.totals, gradient.data());
  };
  const auto step = [&](Replica& replica) {
    const double squares = replica.optimizer().sum_of_squares(gradient.data()).value();
    ASSERT_TRUE(replica.optimizer().apply(gradient.data(), squares, tokens));
    ASSERT_TRUE(replica.store().weights_changed());
  };
  for (int i = 0; i < 3; ++i) {
    next_gradient();
    step(*old);
  }
  checkpoint::SystemDisk disk;
  const checkpoint::Store store(folder_ / "checkpoints", disk);
  const auto written = store.write(checkpoint_meta(*old), checkpoint_state(*old).sections);
  ASSERT_TRUE(written) << written.error().message;
  const auto saved = checkpoint::Reader::open(*written).value();

  config.train.init_optimizer = true;
  const auto fresh = Replica::create(config, corpus, make_engine, group).value();
  const auto begun = begin_with(*fresh, saved);
  ASSERT_TRUE(begun) << begun.error().message;
  EXPECT_EQ(fresh->state().step, 0);
  next_gradient();
  step(*old);
  step(*fresh);
  EXPECT_EQ(fresh->shard().weights_hash(0).value(), old->shard().weights_hash(0).value());

  config.optimizer.groups = {"ballast method=sgd"};
  const auto other = Replica::create(config, corpus, make_engine, group).value();
  EXPECT_THAT(begin_with(*other, saved).error().message,
              testing::HasSubstr("trained with another optimizer.method"));
}

// A single member, whose signs of life can be waited for.
class Alone final : public Membership {
 public:
  Alone() : Membership(order()) {}

  bool shows_progress(quorum::Phase phase, int times) {
    std::unique_lock lock(mutex_);
    const int enough = progress_ + times;
    return changed_.wait_for(lock, quorum::patience,
                             [&] { return phase_ == phase && progress_ >= enough; });
  }
  void set_phase(quorum::Phase phase) override {
    const std::lock_guard lock(mutex_);
    phase_ = phase;
  }
  void add_progress() override {
    {
      const std::lock_guard lock(mutex_);
      ++progress_;
    }
    changed_.notify_all();
  }

 private:
  static quorum::StartOrder order() {
    quorum::StartOrder order;
    order.record.epoch = 1;
    order.record.incarnation = 1;
    order.record.lanes_total = 4;
    order.record.replicas_expected = 1;
    order.record.members.emplace_back();
    order.record.members.back().lanes = 4;
    return order;
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  quorum::Phase phase_ = quorum::Phase::idle;
  int progress_ = 0;
};

TrainerOptions options_alone(comm::HostTransport& transport, const net::Address& address,
                             checkpoint::AsyncWriter& writer) {
  TrainerOptions options;
  options.checkpoints = &writer;
  options.connect = [&transport, address](const quorum::EpochRecord& record, int rank) {
    return transport.connect(
        {.epoch = static_cast<std::uint64_t>(record.epoch), .rank = rank, .addresses = {address}});
  };
  return options;
}

TEST_F(TrainerTest, lives_visibly_while_the_disk_takes_its_time_for_the_last_checkpoint) {
  const Group group;
  const auto replica = Replica::create(config, corpus, make_engine, group).value();
  const auto transport =
      comm::HostTransport::listen({.address = address(), .job_id = "job"}).value();

  Alone membership;
  checkpoint::testing::HookedDisk disk;
  std::vector<bool> seen;
  // No change to the disk ends before this rank has shown that it lives.
  disk.before = [&](int) {
    if (seen.size() < 3) seen.push_back(membership.shows_progress(quorum::Phase::checkpointing, 2));
    return 0;
  };
  std::filesystem::create_directories(folder_ / "checkpoints");
  const checkpoint::Store store(folder_ / "checkpoints", disk);
  checkpoint::AsyncWriter writer(store, 1);
  TrainerOptions options = options_alone(*transport, address(), writer);
  std::optional<std::int64_t> saving;
  std::optional<job::RunEnd> finish;
  options.events.saving = [&](std::int64_t step) { saving = step; };
  options.events.finished = [&](const job::RunEnd& end) { finish = end; };
  Trainer trainer(*replica, membership, std::move(options));
  const auto ended = run_training_loop(trainer, replica->optimizer());
  ASSERT_TRUE(ended) << ended.error().message;
  EXPECT_EQ(seen, std::vector<bool>(3, true));
  EXPECT_EQ(saving, planned_steps);
  ASSERT_TRUE(finish);
  EXPECT_EQ(finish->kind, job::EndKind::completed) << finish->reason;
}

// This engine does not know how to update matrices with Muon: AdamW has done its part by then.
TEST_F(TrainerTest, an_update_that_breaks_off_half_way_is_not_saved) {
  config.optimizer.method = job::Method::muon;
  const Group group;
  const auto replica = Replica::create(config, corpus, make_engine, group).value();
  const auto transport =
      comm::HostTransport::listen({.address = address(), .job_id = "job"}).value();
  Alone membership;
  checkpoint::SystemDisk disk;
  std::filesystem::create_directories(folder_ / "checkpoints");
  const checkpoint::Store store(folder_ / "checkpoints", disk);
  checkpoint::AsyncWriter writer(store, 1);
  Trainer trainer(*replica, membership, options_alone(*transport, address(), writer));
  EXPECT_EQ(run_training_loop(trainer, replica->optimizer()).error().message, "no matrices here");
  EXPECT_EQ(replica->state().step, 1);
  trainer.save_committed();
  EXPECT_TRUE(store.list().value().empty());
}

}  // namespace
}  // namespace teson::train

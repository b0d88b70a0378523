#include "tests/simulation/small_script.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <limits>
#include <memory>
#include <optional>
#include <span>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/net/codec.h"
#include "tests/simulation/blocking_fabric.h"
#include "tests/simulation/small_front.h"

namespace teson::simulation {
namespace {

constexpr auto part_elements = static_cast<std::size_t>(train::flat_alignment);
using ScriptWeights = std::array<std::uint64_t, 4 * part_elements>;

// Whole numbers, so that their sums are exact in any order.
std::uint64_t item_slope(std::uint64_t item, std::uint64_t weight) {
  return mix({item, weight}) % 16;
}

std::uint64_t item_loss(std::uint64_t item) {
  return item % 100;
}

std::uint64_t item_result(std::uint64_t item, const ScriptWeights& weights) {
  return mix({item, weights.front()});
}

void stir(ScriptWeights& weights, std::uint64_t result) {
  for (std::uint64_t& weight : weights)
    weight = result = mix({weight, result});
}

std::string sha256_of(const ScriptWeights& weights) {
  Sha256 sha;
  sha.update(std::as_bytes(std::span(weights)));
  return sha.finish();
}

class SmallScript final : public train::Script {
 public:
  SmallScript(worker::ScriptRank& rank, const ScriptCalls& calls, const ScriptHost& host)
      : rank_(rank), calls_(calls), host_(host) {}

  Error run() {
    const auto ran = run_calls();
    return ran ? rank_.rounds().end("call\tthe end\n") : ran.error();
  }

  Result<std::string> compute(const train::Item& item) override {
    if (poll_waits_) return ask_front(*poll_waits_);
    if (item.index == 0) raise_if_buggy(/*is_in_item=*/true);
    const std::uint64_t digest = call().items.at(item.index);
    const std::size_t parts = own_elements() / part_elements;
    TESON_TRY(wave_, group().all_gather(digest));
    wave_.resize(static_cast<std::size_t>(item.ranks));
    const bool has_item = group().rank() < item.ranks;
    if (parts == 0 && has_item) host_.work(call(), item);
    // As in a backward pass, the last parameters come first, and most of the time goes by between.
    for (std::size_t part = parts; part-- > 0;) {
      if (has_item && part == std::max<std::size_t>(parts, 2) - 2) host_.work(call(), item);
      add_gradient(item, part * part_elements, (part + 1) * part_elements);
    }
    const auto recorded = host_.front != nullptr ? host_.front->first_value() : std::nullopt;
    const std::uint64_t result =
        state_.call == 0 ? recorded.value_or(host_.process) : item_result(digest, weights());
    return net::encode(Value{result, item_loss(digest), host_.process});
  }

  // An audit may follow, so the weights change only after the round.
  Result<train::StepMetrics> take_gradient(const float* sum, const train::Values& values) override {
    host_.reached(Moment::gradient);
    TESON_TRY(gradient_, group().concatenate(std::vector(sum, sum + own_elements())));
    train::StepMetrics metrics{.tokens = std::ssize(values)};
    for (const std::string& text : values) {
      TESON_TRY(const auto value, net::decode<Value>(text));
      metrics.loss += static_cast<double>(value.loss);
    }
    return metrics;
  }

  Result<train::Claims> digests(bool) override {
    return fmt::format("the weights\t{}\nthe timings\t{}\n", sha256_of(weights()), state_.timings);
  }

  Result<void> save(const Allocate& allocate) override {
    TESON_TRY(const Pieces own, lend());
    std::memcpy(allocate(own.front().size()), own.front().data(), own.front().size());
    return {};
  }

  Result<Pieces> lend() override {
    host_.reached(Moment::save);
    const auto all = std::as_bytes(std::span(&state_, 1));
    const std::size_t bytes = all.size() / static_cast<std::size_t>(group().size());
    return Pieces{all.subspan(bytes * own_rank(), bytes)};
  }

  Result<std::string> weights_sha256() override { return sha256_of(weights()); }

 private:
  using Kind = ScriptCall::Kind;
  using Moment = ScriptHost::Moment;
  struct Value {
    std::uint64_t result = 0, loss = 0;
    std::uint64_t timing = 0;  ///< depends on who computes it, and all workers must get the same
  };

  const ScriptCall& call() const { return calls_.at(state_.call); }
  const ScriptWeights& weights() const { return state_.weights; }
  // Each rank has all weights, but only its part of a gradient and of a saved state.
  const train::Group& group() const { return rank_.group(); }
  std::size_t own_rank() const { return static_cast<std::size_t>(group().rank()); }
  std::size_t own_elements() const {
    return call().elements / static_cast<std::size_t>(group().size());
  }

  Result<void> run_calls() {
    TESON_TRY(const auto saved, rank_.join({*this, *arrays_, "small", 0, {}}));
    if (!saved.empty()) {
      std::vector<std::byte> own(saved.at(own_rank()).bytes);
      TESON_TRY_VOID(saved[own_rank()].read(0, own));
      TESON_TRY(const auto all, group().concatenate(own));
      std::ranges::copy(all, std::as_writable_bytes(std::span(&state_, 1)).begin());
      host_.reached(Moment::entry);
      if (rank_.order().others_train && rank_.rounds().is_following()) lost_ = host_.lost;
      if (lost_ == LostState::refusal) return fail(ErrorKind::invalid, "the loop has other data");
    }
    if (host_.front != nullptr) return serve_calls();
    for (; state_.call < calls_.size(); ++state_.call) {
      raise_if_buggy(/*is_in_item=*/false);
      if (call().kind == Kind::pause) {
        host_.pause();
      } else if (call().kind == Kind::boundary) {
        host_.reached(Moment::boundary);
        TESON_TRY_VOID(rank_.rounds().boundary());
      } else {
        TESON_TRY_VOID(run_round());
        TESON_TRY_VOID(pass_guard());
      }
    }
    return {};
  }

  void raise_if_buggy(bool is_in_item) {
    if (!host_.raises(state_.call, is_in_item)) return;
    rank_.report_exception("KeyError");
    rank_.exit({ErrorKind::failed, "KeyError"});
  }

  // Half of the scripts have a guard after some rounds. Some guards depend on a replica's clock.
  Result<void> pass_guard() {
    const std::uint64_t dice = call().items.front();
    if (calls_.front().items.front() % 2 == 0 || dice % 3 == 0) return {};
    const bool has_clock = dice % 4 == 0;
    if (has_clock && mix({dice, static_cast<std::uint64_t>(rank_.order().replica)}) % 2 == 0)
      return {};
    train::Rounds& rounds = rank_.rounds();
    TESON_TRY(const bool runs_block, rounds.reach_guard(state_.call));
    if (runs_block) {
      host_.work(call(), {.index = std::numeric_limits<std::size_t>::max(), .is_audit = true});
      host_.finished_blocks->insert(state_.call);
      return rounds.leave_guard(state_.call);
    }
    TESON_CHECK(has_clock || rounds.stopped() || host_.finished_blocks->contains(state_.call),
                "a guarded block is lost", state_.call);
    return {};
  }

  // The loop of python/teson/replicated/worker.py. A real actor ends only with a stop.
  Result<void> serve_calls() {
    while (true) {
      host_.reached(Moment::boundary);
      TESON_TRY_VOID(rank_.rounds().boundary());
      if (rank_.rounds().stopped()) return {};
      for (const std::int64_t step = rank_.step(); rank_.step() == step;) {
        TESON_TRY(const auto polled, poll(/*waits=*/true));
        if (!polled->at(0).empty()) {
          TESON_TRY(state_.call, net::decode<std::size_t>(polled->at(0)));
          if (state_.call == calls_.size()) return {};
          if (!call().items.empty()) TESON_TRY_VOID(run_round());
          answer_ = {state_.call++, sha256_of(weights()), first_value_};
        }
        if (!polled->at(1).empty() && rank_.step() == step)
          TESON_TRY_VOID(run_own_round(train::Round::Kind::empty_step));
      }
      if (answer_) TESON_TRY_VOID(poll(/*waits=*/false));
    }
  }

  Result<train::SharedValues> poll(bool waits) {
    poll_waits_ = waits;
    auto values = run_own_round(train::Round::Kind::poll);
    poll_waits_.reset();
    answer_.reset();
    host_.reached(Moment::after_round);
    return values;
  }

  std::string ask_front(bool waits) {
    if (!group().leads()) return "";
    const Instant began = now();
    const bool has_call = host_.front->exchange(state_.call, answer_, waits);
    if (now() - reported_at_ >= std::chrono::seconds(1)) {
      reported_at_ = now();
      rank_.report_service({.replica = rank_.order().replica,
                            .calls = static_cast<std::int64_t>(state_.call),
                            .waiting_seconds = to_seconds(now() - began),
                            .is_idle = waits && !has_call});
    }
    return has_call ? net::encode(state_.call) : "";
  }

  // The claims leave out the number of calls, so that only the answers show a lost or doubled one.
  Result<train::SharedValues> run_own_round(train::Round::Kind kind) {
    return rank_.rounds().run({.kind = kind, .claims = "call\tthe end of a call\n", .items = {0}});
  }

  Result<void> run_round() {
    using enum train::Round::Kind;
    const auto steps = std::ranges::count(calls_, Kind::step, &ScriptCall::kind);
    const train::Round round{.kind = call().kind == Kind::step   ? step
                                     : call().kind == Kind::once ? once
                                                                 : map,
                             .claims = fmt::format("call\tline {0}\nthe code\t{0}\n", state_.call),
                             .items = call().items,
                             .elements = own_elements(),
                             .steps_planned = host_.front != nullptr ? 0 : steps,
                             .is_last = rank_.step() - rank_.empty_steps() + 1 == steps};
    TESON_TRY(const auto values, rank_.rounds().run(round));
    for (std::size_t i = 0; i < call().elements; ++i)
      state_.weights[i] += static_cast<std::uint64_t>(gradient_[i]);
    for (const std::string& text : *values) {
      TESON_TRY(const auto value, net::decode<Value>(text));
      if (state_.call == 0) first_value_ = value.result;
      stir(state_.weights, value.result);
      state_.timings = mix({state_.timings, value.timing});
    }
    if (lost_ == LostState::update && round.kind == step) ++state_.weights.back();
    host_.reached(Moment::after_round);
    return {};
  }

  void add_gradient(const train::Item& item, std::size_t begin, std::size_t end) const {
    for (std::size_t i = begin; i < end; ++i) {
      float slope = 0;
      for (const std::uint64_t digest : wave_)
        slope += static_cast<float>(item_slope(digest, weights()[own_rank() * own_elements() + i]));
      item.gradient[i] = item.is_first ? slope : item.gradient[i] + slope;
    }
    if (begin == 0 && host_.miscomputes(static_cast<std::uint64_t>(rank_.step())))
      item.gradient[0] += 1;
    if (lost_ == LostState::gradient) item.gradient[begin] += 1;
    if (item.listener != nullptr) item.listener->on_final(begin, end);
  }

  worker::ScriptRank& rank_;
  const ScriptCalls& calls_;
  const ScriptHost& host_;
  std::unique_ptr<train::Arrays> arrays_ =
      host_.fabric != nullptr ? host_.fabric->arrays() : train::host_arrays({});
  struct {
    std::size_t call = 0;
    ScriptWeights weights{};
    std::uint64_t timings = 0;
  } state_;
  std::vector<std::uint64_t> wave_;  ///< the items that the replica is computing
  std::vector<float> gradient_;
  LostState lost_ = LostState::none;
  // Of a replicated actor.
  std::optional<bool> poll_waits_;  ///< set during a poll
  std::optional<SmallFront::Answer> answer_;
  std::uint64_t first_value_ = 0;
  Instant reported_at_{};
};

}  // namespace

ScriptCalls draw_script(CounterRandom& random, std::int64_t steps, int lanes) {
  using enum ScriptCall::Kind;
  ScriptCalls calls;
  const auto one_in = [&](std::uint64_t times) { return random.below(times) == 0; };
  const auto add_round = [&](ScriptCall::Kind kind, std::uint64_t items) {
    calls.push_back({kind});
    for (; items > 0; --items)
      calls.back().items.push_back(random.below(std::uint64_t{1} << 48));
  };
  const auto add_other_rounds = [&] {
    while (one_in(3))
      one_in(2) ? add_round(once, 1) : add_round(map, 1 + random.below(7));
  };
  const auto draw_items = [&] {
    return 1 + random.below(static_cast<std::uint64_t>(lanes) * (one_in(4) ? 3 : 1));
  };
  add_round(once, 1);
  add_other_rounds();
  // Lanes move away from stragglers only while the steps stay alike.
  const std::uint64_t usual_items = one_in(4) ? draw_items() : 0;
  for (std::int64_t done = 0; done < steps; ++done) {
    if (done == 0 || !one_in(6)) {
      do {
        calls.push_back({boundary});
        add_other_rounds();
      } while (one_in(6));
    }
    add_round(step, usual_items > 0 ? usual_items : draw_items());
    calls.back().elements = (one_in(8) ? 2 : 4) * part_elements;
    add_other_rounds();
  }
  if (one_in(2)) calls.push_back({boundary});
  add_other_rounds();
  return calls;
}

void run_script(worker::ScriptRank& rank, const ScriptCalls& calls, const ScriptHost& host) {
  SmallScript script(rank, calls, host);
  rank.exit(script.run());
}

std::string script_weights_sha256(const ScriptCalls& calls, std::uint64_t process) {
  ScriptWeights weights{};
  stir(weights, process);
  for (const ScriptCall& call : std::span(calls).subspan(1)) {
    const ScriptWeights before = weights;
    for (const std::uint64_t item : call.items) {
      for (std::size_t i = 0; i < call.elements; ++i)
        weights[i] += item_slope(item, before[i]);
    }
    for (const std::uint64_t item : call.items)
      stir(weights, item_result(item, before));
  }
  return sha256_of(weights);
}

double script_loss(const ScriptCall& step) {
  double loss = 0;
  for (const std::uint64_t item : step.items)
    loss += static_cast<double>(item_loss(item));
  return loss;
}

}  // namespace teson::simulation

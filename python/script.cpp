// A worker of `teson launch`: the calls that its runtime/native.py makes with ctypes. They come
// from the script's thread, and any error ends the process, since a script that went on would
// differ from the other workers.
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <type_traits>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "python/engines/hooks_pass.h"
#include "python/engines/script_gpu_arrays.h"
#include "python/engines/transfers.h"
#include "teson/base/host_name.h"
#include "teson/cuda/claims.h"
#include "teson/cuda/nccl_api.h"
#include "teson/job/resources.h"
#include "teson/train/step/lane_memory.h"
#include "teson/worker/script_rank.h"

/// train::Script. Each function gives its text or bytes to teson_script_answer. One that fails
/// calls teson_script_fail, and so does not return.
struct TesonScript {
  void (*compute)(const teson::train::Item* item);
  void (*take_gradient)(const float* sum, teson::train::StepMetrics* metrics);
  void (*digests)(bool whole);
  void (*fingerprint)();
  void (*save)();
  void (*lend)();
  void (*weights_sha256)();
  void (*flip_bit)(std::uint64_t key);
  void (*clean_up)();
  // train::LaneMemory. The first two store their result in `buffer`.
  void (*take_buffer)(float** buffer);
  void (*offload_if_full)(float** buffer);
  void (*free_buffer)(float* buffer);
};

struct TesonRound {
  std::uint8_t kind;
  const char* claims;
  const std::uint64_t* items;
  std::size_t item_count, elements;
  std::int64_t steps_planned;
  bool is_last;
};

struct TesonStanding {
  std::int64_t step, empty_steps;
  std::uint64_t incarnation;
  bool leads, follows, rehearses;
  teson::job::StepRange profiled;
};

namespace teson::python {
namespace {

struct PythonScript final : train::Script, train::LaneMemory {
  Result<std::string> compute(const train::Item& item) override {
    calls->compute(&item);
    return std::exchange(answer(), {});
  }
  Result<train::StepMetrics> take_gradient(const float* sum, const train::Values& all) override {
    values = train::share(all);
    train::StepMetrics metrics;
    calls->take_gradient(sum, &metrics);
    return metrics;
  }
  Result<train::Claims> digests(bool whole) override {
    calls->digests(whole);
    return answer();
  }
  Result<train::Claims> fingerprint() override {
    calls->fingerprint();
    return answer();
  }
  Result<void> save(const Allocate& into) override {
    allocate = into;
    calls->save();
    return {};
  }
  Result<Pieces> lend() override {
    calls->lend();
    return std::exchange(lent, {});
  }
  Result<std::string> weights_sha256() override {
    calls->weights_sha256();
    return answer();
  }

  LaneMemory* lane_memory() override { return arrays->on_device() ? this : nullptr; }
  train::Array take() override {
    float* buffer = nullptr;
    calls->take_buffer(&buffer);
    return {buffer, calls->free_buffer};
  }
  train::Array offload_if_full(float* buffer) override {
    calls->offload_if_full(&buffer);
    return {buffer, calls->free_buffer};
  }

  void warn(const std::string& text) {
    rank.print({.place = {}, .is_error = true, .text = "teson: " + text});
  }
  [[noreturn]] void exit(const Error& error) { rank.exit({error.kind, error.message + note}); }

  // An injected fault, or a lack of memory, is thrown.
  template <typename Call>
  auto or_exit(const Call& call) {
    auto result = train::attempt(call);
    if (!result) exit(result.error());
    if constexpr (!std::is_same_v<decltype(result), Result<void>>) return std::move(*result);
  }

  std::atomic<int> waits = 0;  ///< calls of teson_script_still_waiting
  worker::ScriptRank rank{
      nullptr,
      [this] { return worker::time_of_other_threads() + std::chrono::seconds(waits.load()); }};
  std::unique_ptr<train::Arrays> arrays;  ///< where the script's gradients are summed
  const TesonScript* calls = nullptr;
  std::unique_ptr<train::ShardExchange> exchange;          ///< with several shards
  std::unique_ptr<train::ActivationExchange> activations;  ///< with a split model or experts
  train::SavedState saved;
  Allocate allocate;
  Pieces lent;
  train::SharedValues values;
  train::SharedValues polled;  ///< Python reads these in place, until the next poll.
  std::string note;
};

// It is never destroyed: the process ends in ScriptRank::exit.
PythonScript& script() {
  static auto* const only = new PythonScript;
  return *only;
}

}  // namespace

/// Waits for the controller's order, and returns python_settings.
TESON_EXPORT const char* teson_script_attach(std::int32_t* replica, std::int32_t* shard,
                                             bool* others_train) {
  const worker::ScriptRank& rank = script().rank;
  *replica = rank.order().replica;
  *shard = rank.order().shard;
  *others_train = rank.order().others_train;
  return (answer() = job::python_settings(rank.config())).c_str();
}

/// Which of this host's GPUs a script is to see. It does not touch their driver.
TESON_EXPORT int teson_choose_gpu(int count, const char* const* names) {
  return cuda::take_least_used("script-gpu", count,
                               [names](int i) { return std::string(names[i]); });
}

/// Returns the index of the worker's GPU among those that torch sees. Torch has been imported.
TESON_EXPORT int teson_script_claim_gpu() {
  const auto gpu = cuda::claim_gpu();
  if (!gpu) {
    script().exit(gpu.error().in(fmt::format(
        "train.device = \"cuda\", but the script's torch has no GPU on {}", host_name())));
  }
  return gpu->device;
}

/// `torch` is null on a CPU. It is a collective of the replica.
TESON_EXPORT void teson_script_open_device(const cuda::TorchCalls* torch) {
  auto& self = script();
  self.arrays = torch == nullptr ? train::host_arrays({})
                                 : self.or_exit([=] { return script_gpu_arrays(*torch); });
  const job::WorkerOrder& order = self.rank.order();
  if (torch != nullptr && order.replica == 0 && order.shard == 0 && !order.others_train) {
    const job::ClusterSection& mesh = self.rank.config().cluster;
    if (const auto nccl = cuda::NcclApi::load(); !nccl && mesh.workers() > 1)
      self.warn(nccl.error().message);
  }
  if (const train::Group& group = self.rank.group(); group.size() > 1) {
    const int lines = self.rank.config().cluster.tensor_parallel;
    self.exchange =
        self.or_exit([&] { return train::ShardExchange::connect(group, *self.arrays, lines); });
    if (self.exchange->stages_through_host() && group.leads()) {
      self.warn(
          "the shards exchange tensors through host memory, which is much slower than NCCL "
          "(docs/guides/gpu.md)");
    }
  }
  if (const train::Group& group = self.rank.activation_group(); group.size() > 1) {
    self.activations =
        self.or_exit([&] { return train::ActivationExchange::connect(group, *self.arrays); });
  }
}

/// See gather_json.
TESON_EXPORT const char* teson_script_all_gather(const char* own) {
  const auto gather = [=] { return gather_json(script().rank.group(), own); };
  return (answer() = script().or_exit(gather)).c_str();
}

TESON_EXPORT void teson_script_transfer(const TesonTransfer* transfers, std::size_t count) {
  script().or_exit([=] { return start_transfers(*script().exchange, {transfers, count}); });
}

TESON_EXPORT void teson_script_wait_for_transfers(bool on_stream) {
  auto& exchange = *script().exchange;
  script().or_exit([&] { return on_stream ? exchange.wait_on_stream() : exchange.wait(); });
}

TESON_EXPORT void teson_script_exchange_activations(const TesonTransfer* transfers,
                                                    std::size_t count) {
  script().or_exit([=] { return exchange_activations(*script().activations, {transfers, count}); });
}

TESON_EXPORT void teson_script_wait_for_activations() {
  script().or_exit([] { return script().activations->wait(); });
}

/// Returns the number of parts of the state at which the script is to enter, or 0 for its start.
TESON_EXPORT std::size_t teson_script_join(const TesonScript* calls, const char* execution_class,
                                           std::int64_t parameters) {
  auto& self = script();
  self.calls = calls;
  self.saved = self.or_exit([&] {
    return self.rank.join(
        {self, *self.arrays, execution_class, parameters, calls->flip_bit, calls->clean_up});
  });
  return self.saved.size();
}

TESON_EXPORT std::uint64_t teson_script_part_size(std::size_t part) {
  return script().saved.at(part).bytes;
}

TESON_EXPORT void teson_script_read(std::size_t part, std::uint64_t offset, std::byte* into,
                                    std::size_t bytes) {
  script().or_exit([&] { return script().saved.at(part).read(offset, {into, bytes}); });
}

/// teson_script_value then has the values.
TESON_EXPORT void teson_script_round(const TesonRound* round) {
  auto& self = script();
  const auto kind = static_cast<train::Round::Kind>(round->kind);
  const bool is_poll = kind == train::Round::Kind::poll;
  self.values.reset();
  if (is_poll) self.polled.reset();
  self.values = self.or_exit([&] {
    return self.rank.rounds().run({kind,
                                   round->claims,
                                   {round->items, round->items + round->item_count},
                                   round->elements,
                                   round->steps_planned,
                                   round->is_last});
  });
  if (is_poll) self.polled = self.values;
}

TESON_EXPORT const char* teson_script_value(std::size_t index, std::size_t* bytes) {
  const std::string& value = script().values->at(index);
  *bytes = value.size();
  return value.data();
}

TESON_EXPORT bool teson_script_reach_guard(std::uint64_t place) {
  return script().or_exit([=] { return script().rank.rounds().reach_guard(place); });
}

TESON_EXPORT void teson_script_leave_guard(std::uint64_t place) {
  script().or_exit([=] { return script().rank.rounds().leave_guard(place); });
}

/// It also frees the state that teson_script_read reads.
TESON_EXPORT void teson_script_boundary() {
  script().saved.clear();
  script().or_exit([] { return script().rank.rounds().boundary(); });
}

TESON_EXPORT void teson_script_end(const char* claims) {
  script().or_exit([=]() -> Result<void> { return fail(script().rank.rounds().end(claims)); });
}

/// Comes before teson_script_fail, for an exception that no host would cause.
TESON_EXPORT void teson_script_raised(const char* message) {
  script().rank.report_exception(message);
}

TESON_EXPORT bool teson_script_begins_branch() {
  return script().rank.begins_branch();
}

/// `is_mistake`: another try would not help.
TESON_EXPORT void teson_script_fail(const char* message, bool is_mistake) {
  script().exit({is_mistake ? ErrorKind::invalid : ErrorKind::failed, message});
}

/// It is appended to the message of any later error.
TESON_EXPORT void teson_script_note(const char* text) {
  script().note = text;
}

TESON_EXPORT void teson_script_standing(TesonStanding* standing) {
  worker::ScriptRank& rank = script().rank;
  *standing = {rank.step(),
               rank.empty_steps(),
               rank.rounds().incarnation(),
               rank.rounds().leads(),
               rank.rounds().is_following(),
               rank.rounds().stopped().has_value(),
               rank.steps_to_profile()};
}

TESON_EXPORT void teson_script_answer(const char* bytes, std::size_t size) {
  answer().assign(bytes, size);
}

/// Within TesonScript::save.
TESON_EXPORT void* teson_script_allocate(std::size_t bytes) {
  return script().or_exit([=]() -> Result<std::byte*> { return script().allocate(bytes); });
}

/// Within TesonScript::lend, for each piece.
TESON_EXPORT void teson_script_lend(const std::byte* piece, std::size_t bytes) {
  script().lent.emplace_back(piece, bytes);
}

TESON_EXPORT void teson_script_final(train::GradientListener* listener, std::size_t begin,
                                     std::size_t end) {
  script().or_exit([=] {
    listener->on_final(begin, end);
    return Result<void>();
  });
}

/// `place`: see job::PrintedLine; may be null. Threads: any.
TESON_EXPORT void teson_script_print(const std::uint64_t* place, bool is_error, const char* text) {
  job::PrintedLine line{.place = {}, .is_error = is_error, .text = text};
  if (place != nullptr) line.place = {place[0], place[1], place[2]};
  script().rank.print(line);
}

/// Counts as activity of a worker that waits for a server. Threads: any.
TESON_EXPORT void teson_script_still_waiting() {
  ++script().waits;
}

/// `names`: JSON with the "texts", "tracks", "timeline" and "notes" of a profile::Recording.
TESON_EXPORT void teson_script_profiled(std::int64_t step, const char* names,
                                        const profile::Span* spans, std::size_t count) {
  const auto json = nlohmann::json::parse(names);
  profile::Recording recording;
  json.at("texts").get_to(recording.texts);
  json.at("tracks").get_to(recording.tracks);
  json.at("timeline").get_to(recording.timeline);
  json.at("notes").get_to(recording.notes);
  recording.spans.assign(spans, spans + count);
  script().rank.report_profile(step, std::move(recording));
}

/// The arguments are fields of job::ServiceReport.
TESON_EXPORT void teson_script_served(std::int64_t calls, double waiting_seconds, bool is_idle) {
  worker::ScriptRank& rank = script().rank;
  rank.report_service({rank.order().replica, calls, waiting_seconds, is_idle});
}

TESON_EXPORT void teson_script_validation_loss(double loss) {
  script().rank.report_validation_loss(loss);
}

TESON_EXPORT std::int64_t teson_script_host_memory() {
  return job::usable_memory();
}

}  // namespace teson::python

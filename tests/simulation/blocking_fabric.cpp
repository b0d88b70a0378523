#include "tests/simulation/blocking_fabric.h"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstring>
#include <functional>
#include <mutex>
#include <span>
#include <string_view>
#include <utility>

#include "teson/base/world.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/sim/draw.h"
#include "teson/train/gpu/nccl_transport.h"
#include "teson/train/sharding/parameter_store.h"
#include "teson/train/testing.h"
#include "tests/simulation/run_checks.h"

namespace teson::simulation {
namespace {

using cuda::NcclApi;

constexpr std::array call_milliseconds_max{100, 1'000, 3'000, 8'000, 30'000};
/// The console must explain a connection that takes so long.
constexpr Duration very_slow_call = std::chrono::seconds(15);

// NCCL's functions take no context.
BlockingFabric* the_fabric = nullptr;
thread_local void* grouped_communicator = nullptr;

// Whatever is queued on it is done at once.
cuda::Gpu idle_gpu() {
  const auto succeed = [](auto...) { return 0; };
  cuda::Gpu gpu{};
  gpu.runtime.set_device = succeed;
  gpu.runtime.memset_async = succeed;
  gpu.runtime.event_create = succeed;
  gpu.runtime.event_destroy = succeed;
  gpu.runtime.event_record = succeed;
  gpu.runtime.event_query = succeed;
  gpu.torch.current_stream = []() -> cuda::Stream { return nullptr; };
  gpu.torch.allocate = [](std::size_t bytes, bool, cuda::Stream, void** owner) {
    return *owner = ::operator new(bytes);
  };
  gpu.torch.free = [](void* owner) { ::operator delete(owner); };
  return gpu;
}

// Host arrays in all but their connections.
class FabricArrays final : public train::Arrays {
 public:
  FabricArrays(const NcclApi& api, std::function<void()> on_connect)
      : api_(api), on_connect_(std::move(on_connect)) {}

  bool has_fabric() const override { return true; }
  Result<std::unique_ptr<train::Transport>> connect(
      comm::Communicator& peers, const train::TransportOptions& options) override {
    on_connect_();
    return train::nccl_transport(api_, idle_gpu(), peers, options);
  }

  bool on_device() const override { return false; }
  train::Array allocate(std::size_t elements) override { return host_->allocate(elements); }
  train::Array allocate_copy(std::size_t elements) override { return allocate(elements); }
  void clear(float* array, std::size_t elements) override { host_->clear(array, elements); }
  void copy(std::span<const float> from, float* to) override { host_->copy(from, to); }
  void add(float* left, const float* right, std::size_t elements) override {
    host_->add(left, right, elements);
  }
  void read(const float* array, std::span<float> into) override { host_->read(array, into); }
  void write(std::span<const float> from, float* array) override { host_->write(from, array); }
  Reader concurrent_reader() override { return host_->concurrent_reader(); }
  void digest(std::span<const std::span<const float>> pieces,
              std::span<std::uint64_t> digests) override {
    host_->digest(pieces, digests);
  }
  const train::UpdateKernels* update_kernels() override { return host_->update_kernels(); }

 private:
  NcclApi api_;
  std::function<void()> on_connect_;
  std::unique_ptr<train::Arrays> host_ = train::host_arrays(train::test::serial_kernels());
};

class FabricBackend final : public train::Backend {
 public:
  explicit FabricBackend(const BlockingFabric& fabric) : fabric_(fabric) {}

  std::unique_ptr<train::Arrays> make_arrays(const train::FlatLayout&) const override {
    return fabric_.arrays();
  }

  std::string execution_class() const override { return host_->execution_class(); }
  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) const override {
    return host_->make_store(parts);
  }
  Result<train::Evaluate> open_evaluation(const train::Engine& engine,
                                          const job::ClusterSection& cluster,
                                          train::ReadFloats read) const override {
    return host_->open_evaluation(engine, cluster, std::move(read));
  }

 private:
  const BlockingFabric& fabric_;
  std::unique_ptr<train::Backend> host_ =
      train::host_backend("small", train::test::serial_kernels(), /*shares_memory=*/false);
};

}  // namespace

bool BlockingFabric::is_in(std::uint64_t seed) {
  return seed % 19 == 7;  // The seeds that are pinned for other faults have other remainders.
}

BlockingFabric::BlockingFabric(std::uint64_t seed)
    : random_({seed, 19}),
      call_max_(std::chrono::milliseconds(
          call_milliseconds_max.at(random_.below(call_milliseconds_max.size())))) {
  the_fabric = this;
}

std::unique_ptr<train::Arrays> BlockingFabric::arrays() const {
  return std::make_unique<FabricArrays>(api(), [] { the_fabric->look_for_leftovers(); });
}

std::unique_ptr<train::Backend> BlockingFabric::backend() const {
  return std::make_unique<FabricBackend>(*this);
}

NcclApi BlockingFabric::api() {
  NcclApi api;
  api.version = 22707;
  api.get_error_string = [](int) { return "unknown error"; };
  api.get_unique_id = [](NcclApi::Id* id) {
    the_fabric->make_id(*id);
    return NcclApi::success;
  };
  api.comm_init_rank_config = [](void** handle, int ranks, NcclApi::Id id, int, NcclApi::Config*) {
    the_fabric->initialize(*handle, ranks, id);
    return NcclApi::success;
  };
  api.comm_get_async_error = [](void* handle, int* result) {
    the_fabric->use(handle);
    *result = NcclApi::success;
    return NcclApi::success;
  };
  api.comm_abort = [](void* handle) {
    the_fabric->use(handle).is_aborted = true;
    sleep_for(sim::draw(the_fabric->random_, the_fabric->call_max_ / 10));
    return NcclApi::success;
  };
  const auto post = [](auto, std::size_t, int, int, void* handle, void*) {
    grouped_communicator = handle;
    return NcclApi::success;
  };
  api.send = post;
  api.recv = post;
  api.group_start = [] { return NcclApi::success; };
  api.group_end = [] {
    if (void* const handle = std::exchange(grouped_communicator, nullptr)) {
      Communicator& communicator = the_fabric->use(handle);
      the_fabric->meet(communicator, communicator.clique->greeted,
                       sim::draw(the_fabric->random_, the_fabric->call_max_ / 4));
    }
    return NcclApi::success;
  };
  return api;
}

void BlockingFabric::load_library() {
  if (loaded_.insert(own_pid()).second) sleep_for(sim::draw(random_, call_max_ / 2));
}

void BlockingFabric::make_id(NcclApi::Id& id) {
  load_library();
  const std::size_t number = cliques_.size();
  cliques_.emplace_back();
  std::memcpy(id.bytes.data(), &number, sizeof number);
}

void BlockingFabric::look_for_leftovers() {
  for (const Communicator& earlier : communicators_) {
    if (earlier.process == own_pid() && !earlier.is_aborted && earlier.idle_since < now())
      misuses_.insert("a communicator of an earlier epoch was not aborted");
  }
}

void BlockingFabric::initialize(void*& handle, int ranks, const NcclApi::Id& id) {
  std::size_t number = 0;
  std::memcpy(&number, id.bytes.data(), sizeof number);
  communicators_.push_back({.process = own_pid(), .clique = &cliques_.at(number), .ranks = ranks});
  Communicator& communicator = communicators_.back();
  handle = &communicator;
  load_library();
  const Duration delay = sim::draw(random_, call_max_);
  was_very_slow_ |= delay > very_slow_call;
  meet(communicator, communicator.clique->initialized, delay);
}

void BlockingFabric::meet(Communicator& communicator, int& arrived, Duration delay) {
  communicator.idle_since = Instant::max();
  sleep_for(delay);
  ++arrived;
  arrived_.notify_all();
  Mutex mutex;
  std::unique_lock lock(mutex);
  arrived_.wait(lock, [&] { return arrived == communicator.ranks; });
  communicator.idle_since = now();
}

BlockingFabric::Communicator& BlockingFabric::use(void* handle) {
  Communicator& communicator = *static_cast<Communicator*>(handle);
  if (communicator.is_aborted) misuses_.insert("a communicator was used after its abort");
  if (communicator.idle_since == Instant::max())
    misuses_.insert("two threads have used a communicator at once");
  return communicator;
}

std::vector<std::string> BlockingFabric::check(const job::Config& config, const Expected& expected,
                                               bool was_struck) const {
  std::vector<std::string> faults(misuses_.begin(), misuses_.end());
  const auto events = job::read_event_records(job::RunPaths{config.run.dir}.events());
  if (!events) return {events.error().message};
  const auto has_said = [&](std::string_view text) {
    return std::ranges::any_of(*events, [&](const job::EventRecord& event) {
      return event.cause.find(text) != std::string::npos;
    });
  };
  if (expected.all_work && expected.all_are_heard && has_said("waited for each other"))
    faults.emplace_back("epochs were ended because connecting was slow");
  if (!was_struck && was_very_slow_ && !has_said("has been connecting its GPUs"))
    faults.emplace_back("the console has not said why training waits");
  return faults;
}

}  // namespace teson::simulation

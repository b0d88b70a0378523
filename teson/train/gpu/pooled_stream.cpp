#include "teson/train/gpu/pooled_stream.h"

#include <deque>

#include "teson/train/parallel/transport.h"

namespace teson::train {
namespace {

class PooledStream final : public SideStream {
 public:
  explicit PooledStream(const cuda::Gpu& gpu)
      : gpu_(gpu), stream_(gpu.torch.new_stream(/*has_high_priority=*/true)) {}

  void mark() override { marks_.emplace_back(gpu_.runtime, gpu_.stream()); }

  Result<void> run(const std::function<Result<void>()>& enqueue) override {
    follow_mark();
    const cuda::OnStream on_own_stream(stream_);
    TESON_TRY_VOID(enqueue());
    runs_.emplace_back(gpu_.runtime, stream_);
    return {};
  }

  std::size_t in_flight() override {
    while (!runs_.empty() && runs_.front().has_passed())
      runs_.pop_front();
    return runs_.size();
  }

  bool has_passed_marks() override { return marks_.empty() || marks_.back().has_passed(); }

  Result<void> join(Transport& transport) override {
    const cuda::Stream compute = gpu_.stream();
    const cuda::OnStream on_own_stream(stream_);
    auto waited = transport.wait();
    // After an abort, the additions behind the aborted transfers still run.
    cuda::Event(gpu_.runtime, stream_).block(compute);
    marks_.clear();
    runs_.clear();
    return waited;
  }

 private:
  void follow_mark() {
    const cuda::NamedRange range(gpu_.runtime, "teson::wait_gradient");
    marks_.front().block(stream_);
    marks_.pop_front();
  }

  cuda::Gpu gpu_;
  cuda::Stream stream_;
  std::deque<cuda::Event> marks_, runs_;
};

}  // namespace

std::unique_ptr<SideStream> pooled_stream(const cuda::Gpu& gpu) {
  return std::make_unique<PooledStream>(gpu);
}

}  // namespace teson::train

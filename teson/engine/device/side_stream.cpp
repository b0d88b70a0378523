#include "teson/engine/device/side_stream.h"

#include <deque>

#include <ATen/record_function.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>

#include "teson/engine/devices.h"
#include "teson/train/parallel/transport.h"

namespace teson::engine {
namespace {

class PooledSideStream final : public train::SideStream {
 public:
  explicit PooledSideStream(c10::Device device)
      : stream_(c10::impl::VirtualGuardImpl(device.type())
                    .getStreamFromGlobalPool(device, /*isHighPriority=*/true)) {}

  void mark() override { marks_.emplace_back(stream_.device_type()).record(compute_stream()); }

  Result<void> run(const std::function<Result<void>()>& enqueue) override {
    follow_mark();
    const c10::StreamGuard on_own_stream(stream_);
    TESON_TRY_VOID(enqueue());
    runs_.emplace_back(stream_.device_type()).record(stream_);
    return {};
  }

  std::size_t in_flight() override {
    while (!runs_.empty() && runs_.front().query())
      runs_.pop_front();
    return runs_.size();
  }

  bool has_passed_marks() override { return marks_.empty() || marks_.back().query(); }

  Result<void> join(train::Transport& transport) override {
    const c10::Stream compute = compute_stream();
    const c10::StreamGuard on_own_stream(stream_);
    auto waited = transport.wait();
    // After an abort, the additions behind the aborted transfers still run.
    c10::Event end(stream_.device_type());
    end.record(stream_);
    end.block(compute);
    marks_.clear();
    runs_.clear();
    return waited;
  }

 private:
  c10::Stream compute_stream() const { return current_stream(stream_.device()); }
  void follow_mark() {
    RECORD_USER_SCOPE("teson::wait_gradient");
    marks_.front().block(stream_);
    marks_.pop_front();
  }

  c10::Stream stream_;
  std::deque<c10::Event> marks_, runs_;
};

}  // namespace

std::unique_ptr<train::SideStream> side_stream(c10::Device device) {
  return std::make_unique<PooledSideStream>(device);
}

}  // namespace teson::engine

#include "teson/cuda/gpu.h"

#include <utility>

namespace teson::cuda {
namespace {

thread_local std::optional<Stream> chosen_stream;

}  // namespace

OnStream::OnStream(Stream stream) : before_(std::exchange(chosen_stream, stream)) {}

OnStream::~OnStream() {
  chosen_stream = before_;
}

Stream Gpu::stream() const {
  return chosen_stream ? *chosen_stream : torch.current_stream();
}

void Gpu::clear(void* memory, std::size_t bytes) const {
  if (bytes > 0) runtime.call(runtime.memset_async, memory, 0, bytes, stream());
}

void Gpu::copy(void* to, const void* from, std::size_t bytes) const {
  if (bytes > 0)
    runtime.call(runtime.memcpy_async, to, from, bytes, Runtime::any_direction, stream());
}

void Gpu::copy_and_wait(void* to, const void* from, std::size_t bytes) const {
  if (bytes == 0) return;
  const OnStream asked_once(stream());
  copy(to, from, bytes);
  runtime.call(runtime.stream_synchronize, stream());
}

Event::Event(const Runtime& runtime, Stream stream, unsigned flags) : runtime_(runtime) {
  void* event = nullptr;
  runtime.call(runtime.event_create, &event, flags);
  handle_.reset(event, runtime.event_destroy);
  runtime.call(runtime.event_record, event, stream);
}

bool Event::has_passed() const {
  const int status = runtime_.event_query(handle_.get());
  if (status == Runtime::not_ready) {
    runtime_.get_last_error();  // HIP remembers this status as an error.
    return false;
  }
  runtime_.check(status);
  return true;
}

void Event::block(Stream stream) const {
  runtime_.call(runtime_.stream_wait_event, stream, handle_.get(), 0U);
}

float Event::milliseconds_until(const Event& later) const {
  float milliseconds = 0;
  runtime_.call(runtime_.event_elapsed_time, &milliseconds, handle_.get(), later.handle_.get());
  return milliseconds;
}

NamedRange::NamedRange(const Runtime& runtime, const char* name) : pop_(runtime.range_pop) {
  if (pop_ != nullptr) runtime.range_push(name);
}

NamedRange::~NamedRange() {
  if (pop_ != nullptr) pop_();
}

}  // namespace teson::cuda

#include "teson/actor/internal/handler_frame.h"

#include "teson/actor/region.h"
#include "teson/base/check.h"
#include "teson/base/log.h"
#include "teson/net/codec.h"

namespace teson::actor {

namespace detail {

namespace {

thread_local const HandlerFrame* current_frame = nullptr;

}  // namespace

HandlerFrame::HandlerFrame(const MeshPlace& place, const Envelope& envelope,
                           const std::shared_ptr<ReplyOutlet>& outlet)
    : place_(place), envelope_(envelope), outlet_(outlet), outer_(current_frame) {
  current_frame = this;
}

HandlerFrame::~HandlerFrame() {
  current_frame = outer_;
}

const HandlerFrame* HandlerFrame::current() {
  return current_frame;
}

MeshPlace HandlerFrame::message_place() const {
  if (envelope_.slice_bytes == 0) return place_;
  if (const auto slice = net::decode<RegionLayout>(envelope_.slice()).and_then(Region::make)) {
    if (const auto rank = slice->index_of(place_.rank))
      return {*rank, slice->ranks(), slice->shape()};
  }
  log_warning("actor", "a message to rank {} names a slice without it", place_.rank);
  return place_;
}

}  // namespace detail

MeshPlace message_context() {
  const auto* frame = detail::HandlerFrame::current();
  TESON_CHECK(frame != nullptr && "message_context() is for handlers");
  return frame->message_place();
}

}  // namespace teson::actor

#pragma once

// What a handler on this thread is about.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "teson/actor/endpoints.h"
#include "teson/actor/internal/trace_id.h"
#include "teson/actor/mesh_place.h"
#include "teson/actor/region.h"
#include "teson/net/payload.h"

namespace teson::actor::detail {

class ReplyOutlet;

/// A call or cast on its way to an actor of this process.
struct Envelope {
  std::uint64_t from = 0;  ///< proc
  std::uint64_t call = 0;  ///< 0: a cast
  std::uint64_t actor = 0;
  MessageTrace trace;
  EndpointId endpoint;
  net::Buffer buffer;
  std::size_t slice_from = 0;  ///< in the buffer: the slice it was sent to, then the arguments
  std::size_t slice_bytes = 0;
  bool stop = false;  ///< it calls no endpoint, but ends the actor

  std::span<const std::byte> slice() const {
    return buffer.bytes().subspan(slice_from, slice_bytes);
  }
  std::span<const std::byte> arguments() const {
    return buffer.bytes().subspan(slice_from + slice_bytes);
  }
};

/// The handler that runs on this thread, from its begin to its end.
class HandlerFrame {
 public:
  /// All must outlive the frame. `place`: of the actor in the mesh it was spawned in.
  HandlerFrame(const MeshPlace& place, const Envelope& envelope,
               const std::shared_ptr<ReplyOutlet>& outlet);
  ~HandlerFrame();
  HandlerFrame(const HandlerFrame&) = delete;
  HandlerFrame& operator=(const HandlerFrame&) = delete;

  /// Null outside handlers.
  static const HandlerFrame* current();
  const Envelope& envelope() const { return envelope_; }
  const std::shared_ptr<ReplyOutlet>& outlet() const { return outlet_; }
  /// As message_context() says.
  MeshPlace message_place() const;

 private:
  const MeshPlace& place_;
  const Envelope& envelope_;
  const std::shared_ptr<ReplyOutlet>& outlet_;
  const HandlerFrame* const outer_;
};

}  // namespace teson::actor::detail

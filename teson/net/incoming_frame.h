#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "teson/base/error.h"
#include "teson/net/frame.h"
#include "teson/net/payload.h"

struct XXH3_state_s;

namespace teson::net {

/// A frame whose payload arrives over several reads. Each part is checksummed as it arrives: one
/// pass over gigabytes would keep the I/O thread from answering heartbeats. One thread at a time.
class IncomingFrame {
 public:
  explicit IncomingFrame(const FrameHeader& header);

  const FrameHeader& header() const { return header_; }
  /// Returns the part of the payload that is still missing.
  std::span<std::byte> room() { return payload_.room().subspan(filled_); }
  /// Takes note that so many bytes have been written to the start of room().
  void advance(std::size_t bytes);
  /// Returns the complete payload, or the error of check_frame_payload.
  Result<Buffer> finish();

 private:
  FrameHeader header_;
  Buffer payload_;
  std::size_t filled_ = 0;
  std::shared_ptr<XXH3_state_s> checksum_;
};

}  // namespace teson::net

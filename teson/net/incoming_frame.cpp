#include "teson/net/incoming_frame.h"

#include <utility>

#include <sys/mman.h>
#include <xxhash.h>

namespace teson::net {

IncomingFrame::IncomingFrame(const FrameHeader& header)
    : header_(header),
      payload_(static_cast<std::size_t>(header.payload_bytes)),
      checksum_(XXH3_createState(), XXH3_freeState) {
  XXH3_64bits_reset(checksum_.get());
  // With small pages, faulting in and freeing a large payload costs more than receiving it.
  constexpr std::size_t huge_page_bytes = 2 << 20;
  void* start = room().data();
  std::size_t bytes = room().size();
  if (std::align(huge_page_bytes, 16 * huge_page_bytes, start, bytes) != nullptr)
    ::madvise(start, bytes, MADV_HUGEPAGE);
}

void IncomingFrame::advance(std::size_t bytes) {
  XXH3_64bits_update(checksum_.get(), room().data(), bytes);
  filled_ += bytes;
}

Result<Buffer> IncomingFrame::finish() {
  if (XXH3_64bits_digest(checksum_.get()) != header_.payload_checksum)
    TESON_TRY_VOID(check_frame_payload(header_, payload_.bytes()));
  return std::move(payload_);
}

}  // namespace teson::net

#include "teson/engine/torch_error.h"

#include <c10/util/Exception.h>

#include "teson/graph/first_line.h"

namespace teson::engine {

Failure from_torch(std::string_view what, const std::exception& error) {
  const bool is_full = dynamic_cast<const c10::OutOfMemoryError*>(&error) != nullptr;
  return fail(ErrorKind::failed, "{}: {}{}", what, graph::first_line(error),
              is_full ? ". Lower batch.sequences and raise batch.lanes, or use "
                        "bf16 or FSDP: `teson plan` finds a layout that fits"
                      : "");
}

}  // namespace teson::engine

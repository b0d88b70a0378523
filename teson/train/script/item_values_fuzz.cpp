// What a worker makes of a peer's values.
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string>

#include "teson/train/script/item_values.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::train;
  const auto values = unpack_items(std::string(reinterpret_cast<const char*>(data), size));
  if (values && unpack_items(pack_items(*values)) != *values) std::abort();
  return 0;
}

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/data/stages.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::data;
  const auto stage = Stage::parse(std::string_view(reinterpret_cast<const char*>(data), size));
  if (!stage) return 0;
  const Undrawn left({&*stage, 1}, stage->parts.front().name);
  if (left[0] == left[1]) std::abort();
  return 0;
}

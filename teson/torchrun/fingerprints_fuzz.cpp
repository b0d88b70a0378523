#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/base/lines.h"
#include "teson/torchrun/landing.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  teson::torchrun::History history;
  for (std::string_view text(reinterpret_cast<const char*>(data), size); !text.empty();)
    history.read(teson::take_line(text));
  if (locate(history, {{0, {.before = {1, 1}}}}, history.samples_at(0)).step < 0) std::abort();
  return 0;
}

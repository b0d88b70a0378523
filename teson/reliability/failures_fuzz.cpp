#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "teson/reliability/failure_records.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::reliability;
  const auto records = parse_failures({reinterpret_cast<const char*>(data), size}, 100);
  if (!records) return 0;
  const auto fitted = fit(records->history);
  if (fitted && !(fitted->model.rate > 0 && fitted->model.burst >= 1 && fitted->model.shape > 0))
    std::abort();
  return 0;
}

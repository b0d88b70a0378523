#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/controller/admin/size_request.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace teson::controller;
  const std::string_view line(reinterpret_cast<const char*>(data), size);
  (void)parse_size_response(line);
  const auto request = parse_size_request(line);
  if (!request || !*request) return 0;
  const auto again = parse_size_request(to_json(**request));
  if (!again || !*again || (*again)->replicas != (*request)->replicas) std::abort();
  return 0;
}

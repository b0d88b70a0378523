#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string>
#include <string_view>

#include "teson/hosts/allocation.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view bytes(reinterpret_cast<const char*>(data), size);
  const auto attachment = teson::hosts::parse_attachment(bytes);
  if (!attachment) return 0;
  if (attachment->secret.empty()) std::abort();
  for (const auto& [name, value] : attachment->variables) {
    if (name.empty() || name.find('=') != std::string::npos) std::abort();
  }
  return 0;
}

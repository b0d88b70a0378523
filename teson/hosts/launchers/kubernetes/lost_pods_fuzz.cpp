#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "teson/hosts/launchers/kubernetes/kubernetes.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  for (const auto& pod : teson::hosts::pods_gone_before({reinterpret_cast<const char*>(data), size},
                                                        "2026-12-23T12:29:40Z")) {
    if (pod.empty() || pod.find('\n') != std::string::npos) std::abort();
  }
  return 0;
}

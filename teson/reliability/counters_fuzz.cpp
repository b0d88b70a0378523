#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/reliability/counters.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view text(reinterpret_cast<const char*>(data), size);
  for (const auto judge :
       {teson::reliability::judge_nvidia_answer, teson::reliability::judge_amd_answer}) {
    for (const auto& finding : judge(text).findings) {
      if (finding.text.empty() || finding.text.find('\n') != std::string_view::npos) std::abort();
    }
  }
  (void)teson::reliability::uncorrected_errors(text);
  return 0;
}

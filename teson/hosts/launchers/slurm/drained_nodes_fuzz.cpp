#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "teson/hosts/launchers/slurm/slurm.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  for (const auto& [node, reason] :
       teson::hosts::parse_drained_nodes({reinterpret_cast<const char*>(data), size})) {
    if (reason.empty() || reason.find('\n') != std::string::npos) std::abort();
  }
  (void)teson::hosts::parse_slurm_time({reinterpret_cast<const char*>(data), size});
  (void)teson::hosts::parse_gpus_per_node({reinterpret_cast<const char*>(data), size});
  (void)teson::hosts::parse_job_id({reinterpret_cast<const char*>(data), size});
  return 0;
}

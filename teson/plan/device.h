#pragma once

#include <span>
#include <string_view>

namespace teson::plan {

/// A worker's hardware. Rates are the vendors' peaks per second, without sparsity.
struct Device {
  std::string_view name;       ///< for `teson plan --device`; empty if only its FLOPs are known
  std::string_view product;    ///< a part of the name that the driver reports
  double fp32_operations = 0;  ///< multiplications and additions, each counted
  double bf16_operations = 0;
  double memory_bytes = 0;      ///< bandwidth, reads and writes together
  double link_bits = 0;         ///< to other nodes, in each direction
  double intra_node_bytes = 0;  ///< over NVLink or xGMI to all peers, in each direction
  double capacity_bytes = 0;    ///< of HBM

  bool is_gpu() const { return !product.empty(); }
};

/// The devices that can be planned for. The first is a CPU core; a worker has train.threads.
std::span<const Device> devices();

/// The GPU whose product name occurs in `description`, or null.
const Device* find_product(std::string_view description);

inline constexpr int gpus_per_node = 8;

/// The assumed model FLOPs utilization: Llama 3 had 0.38 to 0.43 (Dubey et al., 2024, table 4).
inline constexpr double reached_operations = 0.4;

}  // namespace teson::plan

#include "teson/plan/device.h"

#include <algorithm>
#include <array>

#include "teson/base/contains.h"

namespace teson::plan {
namespace {

// Variants come first, since the first product name that matches counts.
constexpr std::array known_devices = {
    Device{"", "MIG"},
    Device{"", "H100 PCIe", 51e12, 756e12},
    Device{"", "H100 NVL", 60e12, 835e12},
    Device{"", "H200 NVL", 60e12, 835e12},
    // The core has AVX-512 and runs at 3 GHz.
    Device{"core", "", 0.2e12, 0.2e12, 20e9, 10e9},
    // These are SXM and OAM modules, each with a network card of its own.
    Device{"a100", "NVIDIA A100", 19.5e12, 312e12, 2.04e12, 200e9, 300e9, 80e9, 0.75},
    Device{"h100", "H100", 67e12, 989e12, 3.35e12, 400e9, 450e9, 80e9},
    Device{"gh200", "GH200", 67e12, 989e12, 4e12, 400e9, 450e9, 96e9},
    // The last number is fitted to the step of the 1B Llama in `make bench-gpu`.
    Device{"h200", "H200", 67e12, 989e12, 4.8e12, 400e9, 450e9, 141e9, 0.63},
    Device{"b200", "NVIDIA B200", 75e12, 2250e12, 7.7e12, 400e9, 900e9, 180e9},
    Device{"b300", "NVIDIA B300", 75e12, 2250e12, 7.7e12, 800e9, 900e9, 270e9},
    Device{"gb200", "GB200", 80e12, 2500e12, 8e12, 400e9, 900e9, 186e9},
    Device{"gb300", "GB300", 80e12, 2500e12, 8e12, 800e9, 900e9, 279e9},
    Device{"mi300x", "MI300X", 163.4e12, 1307e12, 5.3e12, 400e9, 448e9, 192e9},
    Device{"mi325x", "MI325X", 163.4e12, 1307e12, 6e12, 400e9, 448e9, 256e9},
    Device{"mi355x", "MI355X", 157.3e12, 2500e12, 8e12, 400e9, 538e9, 288e9},
};

}  // namespace

std::span<const Device> devices() {
  return {std::ranges::find_if_not(known_devices, &Device::is_gpu), known_devices.end()};
}

const Device* find_product(std::string_view description) {
  for (const Device& device : known_devices) {
    if (device.is_gpu() && contains(description, device.product)) return &device;
  }
  return nullptr;
}

Device planned_gpu(const Device* product, std::optional<double> capacity_bytes) {
  Device device = product != nullptr && !product->name.empty() ? *product : *find_product("H100");
  device.capacity_bytes = capacity_bytes.value_or(device.capacity_bytes);
  return device;
}

}  // namespace teson::plan

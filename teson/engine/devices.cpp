#include "teson/engine/devices.h"

#include <cstddef>
#include <filesystem>
#include <fstream>

#include <ATen/Context.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <torch/version.h>

#include "teson/base/host_name.h"
#include "teson/base/shared_library.h"
#include "teson/cuda/claims.h"
#include "teson/cuda/nccl_api.h"
#include "teson/job/train_version.h"

namespace teson::engine {
namespace {

// "13000" is 13.0, and "92400" of cuDNN 9.24.
std::string version_text(long number, long unit) {
  return fmt::format("{}.{}", number / unit, number % unit / (unit / 100));
}

std::string libtorch_text() {
  const auto& hooks = at::detail::getCUDAHooks();
  if (hooks.hasROCM()) return fmt::format("libtorch {} for ROCm", TORCH_VERSION);
  if (!hooks.hasCUDART()) return fmt::format("libtorch {} for CPUs only", TORCH_VERSION);
  return fmt::format(
      "libtorch {} for CUDA {}{}", TORCH_VERSION, version_text(hooks.versionCUDART(), 1000),
      hooks.hasCuDNN() ? ", cuDNN " + version_text(hooks.versionCuDNN(), 10'000) : "");
}

std::string driver_text() {
  for (const auto& [module, maker] : {std::pair("nvidia", "NVIDIA"), std::pair("amdgpu", "AMD")}) {
    const auto folder = std::filesystem::path("/sys/module") / module;
    std::error_code code;
    if (!std::filesystem::exists(folder, code)) continue;
    std::string version;
    std::ifstream(folder / "version") >> version;
    return fmt::format("driver of {}{}{}", maker, version.empty() ? "" : " ", version);
  }
  return "no driver of NVIDIA or AMD";
}

// With an older driver libtorch counts no GPU (NVIDIA's "CUDA Compatibility", table 1).
std::string driver_requirement() {
  const auto& hooks = at::detail::getCUDAHooks();
  if (hooks.hasROCM() || !hooks.hasCUDART()) return "";
  const long major = hooks.versionCUDART() / 1000;
  int installed = 0;
  std::ifstream("/sys/module/nvidia/version") >> installed;
  const int needed = major >= 13 ? 580 : 525;
  if (installed == 0 || installed >= needed) return "";
  return fmt::format(
      " (CUDA {} needs driver {} or newer: upgrade it, or install torch for an older CUDA)", major,
      needed);
}

// The driver's functions that tell of a device, named alike by CUDA and HIP. libtorch has none in
// the headers that every build of it carries.
class Driver {
 public:
  Driver() {
    const bool rocm = at::detail::getCUDAHooks().hasROCM();
    // HIP's library is among those that libtorch was linked with.
    SharedLibrary library = rocm ? SharedLibrary() : SharedLibrary({"libcuda.so.1"}, "cuInit");
    const std::string prefix = rocm ? "hip" : "cu";
    library.find(init_, prefix + "Init");
    library.find(get_, prefix + "DeviceGet");
    library.find(name_, prefix + "DeviceGetName");
    library.find(memory_, prefix + (rocm ? "DeviceTotalMem" : "DeviceTotalMem_v2"));
  }
  // "NVIDIA H100 80GB HBM3, 79.6 GiB"
  std::string describe(int number) const {
    int device = 0;
    char name[256] = {};
    std::size_t bytes = 0;
    const bool told = init_ && get_ && name_ && memory_ && init_(0) == 0 &&
                      get_(&device, number) == 0 && name_(name, sizeof(name) - 1, device) == 0 &&
                      memory_(&bytes, device) == 0;
    if (!told) return "its driver does not say what it is";
    return fmt::format("{}, {:.1f} GiB", name, static_cast<double>(bytes) / (1 << 30));
  }

 private:
  int (*init_)(unsigned) = nullptr;
  int (*get_)(int* device, int number) = nullptr;
  int (*name_)(char* name, int bytes, int device) = nullptr;
  int (*memory_)(std::size_t* bytes, int device) = nullptr;
};

struct Accelerators {
  c10::DeviceType type;
  int count;
};

Result<Accelerators> find_accelerators() {
  if (cuda::device_plugin() == nullptr)
    return Accelerators{c10::kCUDA, at::detail::getCUDAHooks().deviceCount()};
  TESON_TRY_VOID(cuda::Runtime::load());
  return Accelerators{c10::kPrivateUse1,
                      c10::impl::VirtualGuardImpl(c10::kPrivateUse1).deviceCount()};
}

std::string describe_device(c10::DeviceType type, int number) {
  return type == c10::kCUDA ? Driver().describe(number)
                            : c10::get_privateuse1_backend() + " device";
}

}  // namespace

std::vector<std::string> describe_devices() {
  std::vector<std::string> lines = {libtorch_text(), driver_text()};
  const auto found = find_accelerators();
  if (!found) lines.push_back(found.error().message);
  const int count = found ? found->count : 0;
  if (const auto nccl = cuda::NcclApi::load(); nccl || count > 0)
    lines.push_back(nccl ? nccl->name() : nccl.error().message);
  for (int number = 0; number < count; ++number)
    lines.push_back(fmt::format("GPU {}: {}", number, describe_device(found->type, number)));
  if (count == 0) lines.push_back("no GPU" + driver_requirement());
  return lines;
}

Result<c10::Device> take_device(const job::TrainSection& settings) {
  if (settings.device != job::DeviceKind::cuda) return c10::Device(c10::kCPU);
  TESON_TRY(const Accelerators found, find_accelerators());
  if (found.count == 0) {
    return fail(ErrorKind::invalid, fmt::format("train.device = \"cuda\", and {} has {}",
                                                host_name(), fmt::join(describe_devices(), ", ")));
  }
  TESON_TRY(const cuda::Runtime gpu, cuda::claim_gpu());
  const c10::Device device(found.type, static_cast<c10::DeviceIndex>(gpu.device));
  c10::impl::VirtualGuardImpl(found.type).setDevice(device);
  auto& context = at::globalContext();
  context.setDeterministicAlgorithms(true, /*warn_only=*/false);
  context.setDeterministicFillUninitializedMemory(false);  // only costs time: nobody reads it
  context.setAllowTF32CuBLAS(false);
  context.setAllowTF32CuDNN(false);
  if (settings.version < job::cudnn_attention_version) context.setSDPUseCuDNN(false);
  return device;
}

std::string device_class(c10::Device device) {
  // A node that returns with a patched driver may rejoin. The digest of the trial pass still
  // refuses one that rounds differently.
  const std::string driver = driver_text();
  return fmt::format("{}, {}, {}", describe_device(device.type(), device.index()),
                     driver.substr(0, driver.find('.')), libtorch_text());
}

c10::Stream current_stream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

}  // namespace teson::engine

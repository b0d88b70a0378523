#include "teson/engine/devices.h"

#include <algorithm>
#include <cstddef>
#include <cstdlib>
#include <filesystem>
#include <fstream>

#include <ATen/Context.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <dlfcn.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <torch/version.h>

#include "teson/base/fd.h"
#include "teson/base/host_name.h"
#include "teson/base/parse_number.h"
#include "teson/base/shared_library.h"
#include "teson/engine/device/nccl_api.h"

namespace teson::engine {
namespace {

constexpr int sharers_max = 1024;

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
    library.find(bus_id_, prefix + "DeviceGetPCIBusId");
  }
  // Without an answer, the number itself.
  std::string bus_id(int number) const {
    int device = 0;
    char id[64] = {};
    const bool told = init_ && get_ && bus_id_ && init_(0) == 0 && get_(&device, number) == 0 &&
                      bus_id_(id, sizeof(id) - 1, device) == 0;
    return told ? id : std::to_string(number);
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
  int (*bus_id_)(char* id, int bytes, int device) = nullptr;
};

struct Accelerators {
  c10::DeviceType type;
  int count;
};

Result<Accelerators> find_accelerators() {
  const char* const plugin = std::getenv("TESON_DEVICE_PLUGIN");
  if (plugin == nullptr || *plugin == '\0')
    return Accelerators{c10::kCUDA, at::detail::getCUDAHooks().deviceCount()};
  void* const library = ::dlopen(plugin, RTLD_NOW | RTLD_GLOBAL);
  void* const open = library == nullptr ? nullptr : ::dlsym(library, "teson_open_device");
  if (open == nullptr)
    return fail(ErrorKind::invalid, fmt::format("TESON_DEVICE_PLUGIN: {}", ::dlerror()));
  reinterpret_cast<void (*)()>(open)();
  return Accelerators{c10::kPrivateUse1,
                      c10::impl::VirtualGuardImpl(c10::kPrivateUse1).deviceCount()};
}

// Calls bind or connect with the name of a claim, among Linux's abstract sockets.
bool reach_claim(decltype(::connect)* call, const Fd& socket, std::string_view kind,
                 const std::string& thing, int others) {
  const std::string name = fmt::format("teson-{}-{}-{}", kind, thing, others);
  sockaddr_un address{.sun_family = AF_UNIX, .sun_path = {}};
  const std::size_t length = std::min(name.size(), sizeof(address.sun_path) - 1);
  std::copy_n(name.begin(), length, address.sun_path + 1);
  const auto bytes = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  return call(socket.get(), reinterpret_cast<const sockaddr*>(&address), bytes) == 0;
}

std::string claimed_name(c10::DeviceType type, int number) {
  return type == c10::kCUDA ? Driver().bus_id(number) : std::to_string(number);
}

// Other processes, such as the evaluator, take no worker's place, and prefer the last GPU. Claims
// go by bus id, since runs may number their visible GPUs differently.
int choose_accelerator(const Accelerators& found) {
  const char* const text = std::getenv("TESON_WORKER_RANK");
  const auto rank = parse_number<std::uint16_t>(text != nullptr ? text : "");
  const int first = rank ? *rank % found.count : found.count - 1;
  const auto name_of = [&](int i) { return claimed_name(found.type, (first + i) % found.count); };
  return (first + take_least_used(rank ? "gpu" : "gpu-guest", found.count, name_of)) % found.count;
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
  if (const auto nccl = NcclApi::load(); nccl || count > 0)
    lines.push_back(nccl ? nccl->name() : nccl.error().message);
  for (int number = 0; number < count; ++number)
    lines.push_back(fmt::format("GPU {}: {}", number, describe_device(found->type, number)));
  if (count == 0) lines.push_back("no GPU" + driver_requirement());
  return lines;
}

Result<c10::Device> claim_device(const job::TrainSection& settings) {
  if (settings.device != job::DeviceKind::cuda) return c10::Device(c10::kCPU);
  TESON_TRY(const Accelerators found, find_accelerators());
  if (found.count == 0) {
    return fail(ErrorKind::invalid, fmt::format("train.device = \"cuda\", and {} has {}",
                                                host_name(), fmt::join(describe_devices(), ", ")));
  }
  // On ROCm this setting is not needed for determinism, and only shrinks the workspace.
  if (at::detail::getCUDAHooks().hasROCM()) ::unsetenv("CUBLAS_WORKSPACE_CONFIG");
  static const int number = choose_accelerator(found);
  const c10::Device device(found.type, static_cast<c10::DeviceIndex>(number));
  c10::impl::VirtualGuardImpl(found.type).setDevice(device);
  return device;
}

Result<c10::Device> take_device(const job::TrainSection& settings) {
  TESON_TRY(const c10::Device device, claim_device(settings));
  if (device.is_cpu()) return device;
  auto& context = at::globalContext();
  context.setDeterministicAlgorithms(true, /*warn_only=*/false);
  context.setDeterministicFillUninitializedMemory(false);  // only costs time: nobody reads it
  context.setAllowTF32CuBLAS(false);
  context.setAllowTF32CuDNN(false);
  return device;
}

// A name among Linux's abstract sockets is free again as soon as its process is gone.
int take_least_used(std::string_view kind, int count,
                    const std::function<std::string(int)>& name_of) {
  for (int others = 0; others < sharers_max; ++others) {
    for (int number = 0; number < count; ++number) {
      const std::string name = name_of ? name_of(number) : std::to_string(number);
      Fd socket(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
      if (!reach_claim(::bind, socket, kind, name, others)) continue;
      (void)socket.release();  // for the life of the process
      return number;
    }
  }
  return 0;
}

int workers_on(c10::Device device) {
  const std::string name = claimed_name(device.type(), device.index());
  const Fd socket(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  int workers = 0;
  for (int others = 0; others < sharers_max; ++others)
    workers += reach_claim(::connect, socket, "gpu", name, others) ? 1 : 0;
  return std::max(workers, 1);
}

std::string device_class(c10::Device device) {
  // A node that returns with a patched driver may rejoin. The digest of the trial pass still
  // refuses one that rounds differently.
  const std::string driver = driver_text();
  return fmt::format("{}, {}, {}", describe_device(device.type(), device.index()),
                     driver.substr(0, driver.find('.')), libtorch_text());
}

std::string device_identity(c10::Device device) {
  return fmt::format("{} {}", host_name(),
                     device.is_cuda() ? Driver().bus_id(device.index()) : device.str());
}

c10::Stream current_stream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

}  // namespace teson::engine

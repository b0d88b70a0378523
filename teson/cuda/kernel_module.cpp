#include "teson/cuda/kernel_module.h"

#include <array>
#include <climits>

#include <dlfcn.h>
#include <fmt/format.h>

#include "teson/job/config.h"

namespace teson::cuda {
namespace {

std::string beside_libtorch(const char* name) {
  std::array<char, PATH_MAX> folder{};
  void* const libtorch = ::dlopen("libtorch.so", RTLD_LAZY | RTLD_NOLOAD);
  if (libtorch == nullptr || ::dlinfo(libtorch, RTLD_DI_ORIGIN, folder.data()) != 0) return name;
  return fmt::format("{}/{}", folder.data(), name);
}

// Some builds of torch have loaded their run-time compiler already. The others reach it through a
// library beside libtorch, whose search path also leads NVRTC to its built-in functions.
SharedLibrary compiler_library(bool is_hip) {
  const char* const symbol = is_hip ? "hiprtcCreateProgram" : "nvrtcCreateProgram";
  if (SharedLibrary loaded = torch_library(symbol); loaded.found_all()) return loaded;
  const std::string of_torch = beside_libtorch("libcaffe2_nvrtc.so");
  if (is_hip) return {{of_torch.c_str(), "libhiprtc.so"}, symbol};
  return {{of_torch.c_str(), "libnvrtc.so.13", "libnvrtc.so.12"}, symbol};
}

std::string first_error(const std::string& log) {
  const std::size_t found = log.find("error");
  const std::size_t begin = found == std::string::npos ? 0 : log.rfind('\n', found) + 1;
  return log.substr(begin, log.find('\n', begin) - begin);
}

// Contraction is off. Both compilers otherwise keep denormals, and round division and square
// roots correctly.
Result<CompiledKernels> compile(SharedLibrary library, bool is_hip,
                                std::vector<std::string> options, std::string_view source) {
  int (*create)(void**, const char*, const char*, int, const char**, const char**) = nullptr;
  int (*build)(void* program, int count, const char** options) = nullptr;
  int (*destroy)(void** program) = nullptr;
  const std::string prefix = is_hip ? "hiprtc" : "nvrtc";
  library.find(create, prefix + "CreateProgram");
  library.find(build, prefix + "CompileProgram");
  library.find(destroy, prefix + "DestroyProgram");
  TESON_TRY_VOID(library.found_all());
  options.insert(options.end(),
                 {"-std=c++17", "-w", is_hip ? "-ffp-contract=off" : "--fmad=false"});
  if (is_hip) options.emplace_back("-O3");
  std::vector<const char*> words;
  for (const std::string& option : options)
    words.push_back(option.c_str());
  const std::string text = std::string(kernel_prelude).append(source);
  void* program = nullptr;
  int status = create(&program, text.c_str(), "teson.cu", 0, nullptr, nullptr);
  if (status == 0) status = build(program, static_cast<int>(words.size()), words.data());
  const auto read = [&](const std::string& part) {
    int (*size_of)(void* program, std::size_t* size) = nullptr;
    int (*get)(void* program, char* into) = nullptr;
    library.find(size_of, prefix + "Get" + part + "Size");
    library.find(get, prefix + "Get" + part);
    std::size_t size = 0;
    if (get == nullptr || size_of(program, &size) != 0 || size == 0) return std::string();
    std::string bytes(size, '\0');
    return get(program, bytes.data()) == 0 ? bytes : std::string();
  };
  CompiledKernels compiled{.log = read("ProgramLog").c_str()};
  if (status == 0) compiled.binary = read(is_hip ? "Code" : "CUBIN");
  destroy(&program);
  if (!compiled.binary.empty()) return compiled;
  return fail(ErrorKind::failed, fmt::format("{} returned {}: {}", is_hip ? "hipRTC" : "NVRTC",
                                             status, first_error(compiled.log)));
}

}  // namespace

// The part of CUDA's driver API that we call, or of HIP's.
struct KernelModule::Driver {
  int (*error_string)(int status, const char** text) = nullptr;
  int (*load_module)(void** module, const void* binary) = nullptr;
  int (*get_function)(void** function, void* module, const char* name) = nullptr;
  int (*launch)(void* function, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned,
                unsigned shared_bytes, void* stream, const void* const* parameters,
                void** extra) = nullptr;

  void check(int status, std::string_view what) const {
    if (status == 0) return;
    const char* text = nullptr;
    error_string(status, &text);
    throw DeviceError(
        fmt::format("{}: {} ({})", what, text != nullptr ? text : "unknown error", status));
  }
};

Result<CompiledKernels> compile_for(const std::string& architecture, std::string_view source) {
  const bool is_hip = architecture.starts_with("gfx");
  return compile(compiler_library(is_hip), is_hip,
                 {(is_hip ? "--offload-arch=" : "--gpu-architecture=") + architecture,
                  is_hip ? "-Rpass-analysis=kernel-resource-usage" : "--ptxas-options=-v"},
                 source);
}

Error unusable(std::string_view reason) {
  return {ErrorKind::invalid, fmt::format("the fused kernels cannot be used: {}; {}", reason,
                                          job::fused_kernels_advice)};
}

Result<KernelModule> KernelModule::load(const Runtime& gpu, std::string_view source) {
  const bool is_hip = gpu.is_hip;
  const char* const symbol = is_hip ? "hipModuleLoadData" : "cuModuleLoadData";
  SharedLibrary library = is_hip || device_plugin() != nullptr
                              ? torch_library(symbol)
                              : SharedLibrary({"libcuda.so.1"}, symbol);
  const auto api = std::make_shared<Driver>();
  library.find(api->error_string, is_hip ? "hipDrvGetErrorString" : "cuGetErrorString");
  library.find(api->load_module, symbol);
  library.find(api->get_function, is_hip ? "hipModuleGetFunction" : "cuModuleGetFunction");
  library.find(api->launch, is_hip ? "hipModuleLaunchKernel" : "cuLaunchKernel");
  TESON_TRY_VOID(library.found_all());
  gpu.select();
  KernelModule made(gpu);
  made.driver_ = api;
  std::vector<std::string> options;  // hipRTC compiles for the current device by itself
  if (!is_hip) {
    const auto [major, minor] = gpu.capability();
    options.push_back(fmt::format("--gpu-architecture=sm_{}{}", major, minor));
  }
  TESON_TRY(const CompiledKernels compiled,
            compile(compiler_library(is_hip), is_hip, options, source));
  api->check(api->load_module(&made.module_, compiled.binary.data()), "loading kernels");
  return made;
}

void* KernelModule::function(const std::string& name) const {
  void* found = nullptr;
  driver_->check(driver_->get_function(&found, module_, name.c_str()), name);
  return found;
}

void KernelModule::launch(Stream stream, void* function, std::int64_t blocks, int threads,
                          std::span<const void* const> parameters) const {
  if (blocks == 0) return;
  gpu_.select();
  driver_->check(
      driver_->launch(function, static_cast<unsigned>(blocks), 1, 1, static_cast<unsigned>(threads),
                      1, 1, 0, stream, parameters.data(), nullptr),
      "launching a kernel");
}

}  // namespace teson::cuda

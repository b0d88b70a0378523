// A stand-in for NVRTC. It compiles a kernel's source with the C++ compiler of this build, into a
// shared library whose path serves as the cubin. The libraries are cached beside the plugin.

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <string>
#include <string_view>

#include <dlfcn.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <sys/file.h>
#include <unistd.h>

#include "tests/test_device/process_state.h"

namespace teson::test_device {
namespace {

// CUDA on one host thread. A kernel with a barrier is a coroutine, and each of a block's threads
// runs alone up to its next barrier. Blocks alternate the order of their threads, so that a missing
// barrier gives wrong results.
constexpr std::string_view host_prelude = R"(#include <coroutine>
#define __global__
#define __device__
#define __launch_bounds__(...)
#define __shared__ static
#define __syncthreads() co_await Barrier{}
#define fmaf __builtin_fmaf
#define sqrtf __builtin_sqrtf
#define assert(condition) if (!(condition)) refuse("device-side assert: " #condition)
#define GLOBAL(pointer) follow(pointer)
static struct { unsigned x; } threadIdx, blockIdx;
static void* (*touch)(const void*, unsigned long bytes, unsigned long alignment, bool is_write);
static void (*refuse)(const char*);
template <typename T> const T* follow(const T* at) { return (T*)touch(at, sizeof(T), alignof(T), false); }
template <typename T> T* follow(T* at) { return (T*)touch(at, sizeof(T), alignof(T), true); }
static std::coroutine_handle<> waiting[1024];
static unsigned arrived;
struct Barrier : std::suspend_always {
  void await_suspend(std::coroutine_handle<> thread) { waiting[threadIdx.x] = thread; ++arrived; }
};
struct Promise {
  void get_return_object() {}
  std::suspend_never initial_suspend() { return {}; }
  std::suspend_never final_suspend() noexcept { return {}; }
  void return_void() {}
  void unhandled_exception() { throw; }
};
template <typename... A> struct std::coroutine_traits<void, A...> { using promise_type = Promise; };
template <typename... A> void start(void (*kernel)(A...), void** parameter) {
  struct Call { Call(void (*kernel)(A...), const A&... arguments) { kernel(arguments...); } };
  Call{kernel, *(A*)*parameter++...};
}
extern "C" void run_grid(void (*thread)(void**), void** parameters, unsigned blocks, unsigned threads,
                         decltype(touch) on_access, decltype(refuse) on_error) {
  touch = on_access;
  refuse = on_error;
  for (blockIdx.x = 0; blockIdx.x < blocks; ++blockIdx.x) {
    for (bool resumes = false; !resumes || arrived > 0; resumes = true) {
      if (resumes && arrived != threads) refuse("not all threads reach a barrier");
      arrived = 0;
      for (unsigned i = 0; i < threads; ++i) {
        threadIdx.x = blockIdx.x % 2 ? i : threads - 1 - i;
        resumes ? waiting[threadIdx.x].resume() : thread(parameters);
      }
    }
  }
}
)";

struct Program {
  std::string source, log, library;
};

void replace_all(std::string& text, const std::string& old, const std::string& put) {
  for (std::size_t at = 0; (at = text.find(old, at)) != std::string::npos; at += put.size())
    text.replace(at, old.size(), put);
}

std::string host_source(std::string source) {
  if (const std::string edit = setting("MISCOMPILE"); !edit.empty())
    replace_all(source, edit.substr(0, edit.find('|')), edit.substr(edit.find('|') + 1));
  replace_all(source, "extern \"C\"", "static");  // GCC 12 has no coroutines with C linkage
  std::string text = std::string(host_prelude) + source;
  for (std::size_t at = 0; (at = source.find("__launch_bounds__(", at)) != std::string::npos;) {
    at = source.find_first_not_of(" \n", source.find(')', at) + 1);
    text += fmt::format("extern \"C\" void thread_of_{0}(void** p) {{ start({0}, p); }}\n",
                        source.substr(at, source.find('(', at) - at));
  }
  return text;
}

// Of the workers that need the same library, one compiles it.
bool build_library(Program& program) {
  const std::string text = host_source(program.source);
  Dl_info plugin{};
  ::dladdr(reinterpret_cast<void*>(&build_library), &plugin);
  const auto folder = std::filesystem::absolute(plugin.dli_fname).parent_path() / "test_kernels";
  std::filesystem::create_directories(folder);
  const std::string stem = folder / fmt::format("{:016x}", std::hash<std::string>()(text));
  program.library = stem + ".so";
  const int lock = ::open((stem + ".lock").c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0644);
  ::flock(lock, LOCK_EX);
  if (!std::filesystem::exists(program.library)) {
    const std::string own = fmt::format("{}.{}", stem, ::getpid());
    std::ofstream(own + ".cpp") << text;
    const std::string command = fmt::format(
        "'{0}' -std=c++20 -O1 -w -ffp-contract=off -fno-strict-aliasing -fPIC -shared -pipe "
        "'{1}.cpp' -o '{1}' 2>&1 && mv '{1}.cpp' '{2}.cpp' && mv '{1}' '{2}.so'",
        TESON_CXX, own, stem);
    // NOLINTNEXTLINE(bugprone-command-processor,cert-env33-c)
    if (std::FILE* const output = ::popen(command.c_str(), "re")) {
      for (int letter = 0; (letter = std::fgetc(output)) != EOF;)
        program.log += static_cast<char>(letter);
      ::pclose(output);
    }
  }
  ::close(lock);
  return std::filesystem::exists(program.library);
}

int size_of_text(const std::string& text, std::size_t* size) {
  *size = text.size() + 1;
  return 0;
}

int copy_text(const std::string& text, char* into) {
  std::memcpy(into, text.c_str(), text.size() + 1);
  return 0;
}

}  // namespace

// NOLINTBEGIN(readability-identifier-naming)
extern "C" {

int nvrtcCreateProgram(Program** program, const char* source, const char*, int, const char**,
                       const char**) {
  *program = new Program{.source = source};
  return 0;
}

// NVRTC contracts by default, and makes a cubin only for a real architecture.
int nvrtcCompileProgram(Program* program, int count, const char** options) {
  constexpr int invalid_option = 5, compilation_failed = 6;
  for (const std::string_view needed : {"--fmad=false", "--gpu-architecture=sm_90"})
    if (std::find(options, options + count, needed) == options + count) return invalid_option;
  return build_library(*program) ? 0 : compilation_failed;
}

int nvrtcGetProgramLogSize(Program* program, std::size_t* size) {
  return size_of_text(program->log, size);
}
int nvrtcGetProgramLog(Program* program, char* log) {
  return copy_text(program->log, log);
}
int nvrtcGetCUBINSize(Program* program, std::size_t* size) {
  return size_of_text(program->library, size);
}
int nvrtcGetCUBIN(Program* program, char* cubin) {
  return copy_text(program->library, cubin);
}

int nvrtcDestroyProgram(Program** program) {
  delete *program;
  *program = nullptr;
  return 0;
}

}  // extern "C"
// NOLINTEND(readability-identifier-naming)

}  // namespace teson::test_device

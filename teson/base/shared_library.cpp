#include "teson/base/shared_library.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

namespace teson {

SharedLibrary::SharedLibrary() : handle_(RTLD_DEFAULT) {}

SharedLibrary::SharedLibrary(const std::vector<const char*>& names, const char* symbol) {
  for (const char* const name : names) {
    handle_ = ::dlopen(name, RTLD_LAZY);
    if (handle_ != nullptr && ::dlsym(handle_, symbol) != nullptr) return;
  }
  problem_ = fmt::format("none of {} provides {}", fmt::join(names, ", "), symbol);
}

void* SharedLibrary::address_of(const std::string& name) {
  if (!problem_.empty()) return nullptr;
  void* const address = ::dlsym(handle_, name.c_str());
  if (address == nullptr) problem_ = fmt::format("the function {} is missing", name);
  return address;
}

Result<void> SharedLibrary::found_all() const {
  return problem_.empty() ? Result<void>() : fail(ErrorKind::failed, problem_);
}

}  // namespace teson

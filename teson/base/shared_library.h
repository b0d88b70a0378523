#pragma once

#include <string>
#include <vector>

#include "teson/base/error.h"

namespace teson {

/// Finds functions at run time, in a library that stays loaded until the process ends.
class SharedLibrary {
 public:
  /// Searches whatever the process has loaded.
  SharedLibrary();
  /// Loads the first of `names` that provides `symbol`, itself or through a dependency.
  SharedLibrary(const std::vector<const char*>& names, const char* symbol);

  /// Once something is missing, this and every later function is set to null.
  template <typename Function>
  void find(Function& function, const std::string& name) {
    function = reinterpret_cast<Function>(address_of(name));
  }
  /// The error names the first library or function that was missing.
  Result<void> found_all() const;

 private:
  void* address_of(const std::string& name);

  void* handle_ = nullptr;
  std::string problem_;
};

}  // namespace teson

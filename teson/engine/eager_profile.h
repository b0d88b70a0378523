#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "teson/profile/scope.h"

namespace teson::engine {

class FlatParameters;

/// While it lives, records the operators of an eager pass on this thread and autograd's, through
/// libtorch's RecordFunction callbacks. It adds no hook to the model, so nothing is recompiled or
/// computed differently. Operators get their modules as in a graph (graph/internal/modules.h).
/// One at a time.
class EagerProfile {
 public:
  struct Parameter {
    const void* storage = nullptr;  ///< its c10::StorageImpl
    std::int64_t first_byte = 0;    ///< within that
    std::string name;
  };

  EagerProfile(profile::Recorder& recorder, const std::vector<Parameter>& parameters);
  ~EagerProfile();
  EagerProfile(const EagerProfile&) = delete;
  EagerProfile& operator=(const EagerProfile&) = delete;

  /// Null unless the running step is being profiled.
  static std::unique_ptr<EagerProfile> of(const FlatParameters& parameters);

 private:
  class Observer;
  std::unique_ptr<Observer> observer_;
};

}  // namespace teson::engine

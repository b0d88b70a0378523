// In deterministic mode, an operator of torch that has no deterministic kernel calls
// at::Context::alertNotDeterministic, which throws. This file's definition precedes libtorch's, so
// such an operator runs, and Tesón learns of it. torch's own `warn_only` would also make attention
// nondeterministic, and a script can filter its warnings.
//
// teson-worker links this file. A worker in Python loads nondeterminism.so before torch.

#include <atomic>
#include <cstdlib>
#include <stdexcept>
#include <string>
#include <string_view>

namespace {

std::atomic<const char*> first_operator = nullptr;

}  // namespace

extern "C" void teson_note_nondeterministic_operator(const char* name) {
  static const std::string first = name;
  first_operator = first.c_str();
}

/// Returns the first such operator that this process has run, or null.
extern "C" const char* teson_nondeterministic_operator() {
  return first_operator;
}

namespace at {

class Context {
 public:
  // NOLINTNEXTLINE(readability-identifier-naming)
  static void alertNotDeterministic(const std::string_view& caller);
};

void Context::alertNotDeterministic(const std::string_view& caller) {
  if (std::getenv("TESON_DETERMINISTIC") != nullptr) {
    throw std::runtime_error(std::string(caller) +
                             " has no deterministic kernel, which --deterministic and --check "
                             "need. Replace that operator, or leave out the option");
  }
  teson_note_nondeterministic_operator(std::string(caller).c_str());
}

}  // namespace at

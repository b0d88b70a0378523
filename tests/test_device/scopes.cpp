#include "tests/test_device/scopes.h"

#include <algorithm>
#include <atomic>
#include <memory>
#include <string_view>
#include <vector>

#include <ATen/record_function.h>
#include <c10/util/thread_name.h>

namespace teson::test_device {
namespace {

constexpr std::string_view scope_prefix = "teson::";
thread_local std::vector<std::string> open_scopes;
std::atomic<int> open_passes = 0;

std::unique_ptr<at::ObserverContext> enter_scope(const at::RecordFunction& scope) {
  const std::string_view name = scope.name();
  if (!name.starts_with(scope_prefix)) return nullptr;
  open_scopes.emplace_back(name.substr(scope_prefix.size()));
  if (open_scopes.back() == "pass") ++open_passes;
  return nullptr;
}

void leave_scope(const at::RecordFunction& scope, at::ObserverContext*) {
  if (!std::string_view(scope.name()).starts_with(scope_prefix)) return;
  if (open_scopes.back() == "pass") --open_passes;
  open_scopes.pop_back();
}

}  // namespace

// NOLINTBEGIN(readability-identifier-naming)
extern "C" int nvtxRangePushA(const char* name) {
  open_scopes.emplace_back(std::string_view(name).substr(scope_prefix.size()));
  return 0;
}

extern "C" int nvtxRangePop() {
  open_scopes.pop_back();
  return 0;
}
// NOLINTEND(readability-identifier-naming)

void watch_scopes() {
  at::addGlobalCallback(
      at::RecordFunctionCallback(enter_scope, leave_scope).scopes({at::RecordScope::USER_SCOPE}));
}

std::string innermost_scope() {
  return open_scopes.empty() ? "none" : open_scopes.back();
}

bool is_in_pass() {
  return open_passes > 0 && (std::count(open_scopes.begin(), open_scopes.end(), "pass") > 0 ||
                             c10::getThreadName().starts_with("pt_autograd"));
}

}  // namespace teson::test_device

#include "teson/cluster/control/deadlock.h"

#include <algorithm>
#include <initializer_list>
#include <ranges>

#include "teson/base/contains.h"

namespace teson::cluster {
namespace {

bool has_any(const std::string& stack, std::initializer_list<const char*> parts) {
  return std::ranges::any_of(parts, [&](auto part) { return contains(stack, part); });
}

bool is_in_pass(const std::string& stack) {
  return has_any(stack, {"/torch/nn/modules/module.py", "/torch/autograd/", " in training_step\n"});
}

// A wait for a socket or for storage has another kernel function. Python's queues, futures and
// joins use locks, but wait for a thread or process that may itself be reading.
bool is_blocked(const std::string& stack) {
  // Outside a pass, a sleep may be the backoff of a read that is tried again.
  const bool sleeps = has_any(stack, {"kernel: hrtimer_nanosleep", "kernel: do_nanosleep"});
  return (sleeps ? is_in_pass(stack) : has_any(stack, {"kernel: futex", "kernel: __futex"})) &&
         !has_any(stack, {"/queue.py", "/concurrent/futures/", "/multiprocessing/",
                          "/fsspec/asyn.py", " in join\n"});
}

}  // namespace

bool is_deadlock(const std::map<int, std::string>& stacks) {
  const auto texts = std::views::values(stacks);
  return std::ranges::all_of(texts, is_blocked) && std::ranges::any_of(texts, is_in_pass);
}

}  // namespace teson::cluster
